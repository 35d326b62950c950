"""The three rewards that rank clips: identity (face similarity), motion (optical flow) and prompt following.

The MagicID paper calls them R_id, R_dy and R_sem.
"""

FACE_PIXELS = 9 * 256 * 256  # The most pixels, summed over frames, that are decoded with a gradient around one face.
FACE_MARGIN = 2  # The margin, in latent pixels, that is decoded around the recogniser's crop.
# Limits RAFT's correlation volume to 1 GiB in float32 per forward pass. A single frame pair may exceed it.
CORRELATION_VALUES = 1 << 28
MAX_FLOW_BATCH = 16  # The most frame pairs in one forward pass of RAFT.
_GRID_SAMPLER_BATCH = 65_535  # cuDNN's grid sampler is reported to fail on larger batches (PyTorch issue 88380).


def largest_face_px(frames: int, spatial: int) -> int:
    """Return the side of the largest face crop that is decoded through `frames` frames, at `spatial` px per latent."""
    return int((FACE_PIXELS / frames) ** 0.5) - 2 * FACE_MARGIN * spatial


def flow_batch(cells: int) -> int:
    """Return how many frame pairs RAFT processes at once, for frames of `cells` cells of 8x8 pixels.

    RAFT correlates every cell with every cell of the next frame, and samples the result with one batch entry per cell.
    """
    return max(1, min(MAX_FLOW_BATCH, CORRELATION_VALUES // cells**2, _GRID_SAMPLER_BATCH // cells))
