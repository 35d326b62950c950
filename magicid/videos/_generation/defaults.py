"""The defaults of the endpoint's settings that also apply to the batch job."""

MAX_STEPS = 100  # The highest number of denoising steps that a request may ask for.
MODERATION_FRAMES = 8  # The number of frames of each clip that moderation checks.
