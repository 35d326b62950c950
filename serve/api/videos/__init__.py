"""The routes that create, list and download videos, and the validation of their requests."""
