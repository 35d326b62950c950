"""ASGI middleware for the API and for the Ray Serve proxy."""
