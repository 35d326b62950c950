"""The three rewards of a clip: identity (R_id), motion (R_dy), prompt following (R_sem); raw, and 1..10 to show."""

FACE_PIXELS = 9 * 256 * 256  # of all frames, decoded around faces where their likeness needs a gradient
CORRELATION_VALUES = 1 << 28  # limit of one forward pass of RAFT, 1 GiB in float32; one pair of frames may exceed it
MAX_FLOW_BATCH = 16  # pairs of frames in one forward pass of RAFT
