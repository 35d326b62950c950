"""The routes that upload and show a person's photos, including the frames of a selfie video."""
