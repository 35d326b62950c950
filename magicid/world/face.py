"""Draws a cartoon person in 2.5D: flat layers are painted back to front, and each is moved by its own affine map.

Lengths are in head units. One head unit is half the height of the head.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.world.drawing import Floats, Painter, affine, box, col, coverage, ellipse
from magicid.world.motion_paths import EYES, GAZE, MOUTH, PITCH, ROLL, SCALE, SMILE, YAW, X, Y
from magicid.world.people import Looks

HEAD = 0.26
"""The length of one head unit (half the head's height) at scale 1, as a fraction of the frame height."""

LAYERS: tuple[str, ...] = (
    "backdrop",
    "body",
    "hair_back",
    "neck",
    "ears",
    "head",
    "beard",
    "lips",
    "mouth",
    "nose",
    "eyes",
    "iris",
    "brows",
    "glasses",
    "hair_front",
)
_INDEX = {name: index for index, name in enumerate(LAYERS)}

# How far each layer shifts at maximum yaw, in head units. Layers closer to the viewer shift further.
_DEPTH = {
    "hair_back": -0.12, "ears": -0.05, "head": 0.10, "beard": 0.26, "lips": 0.37, "mouth": 0.37, "nose": 0.50,
    "eyes": 0.34, "iris": 0.34, "brows": 0.34, "glasses": 0.36, "hair_front": 0.24,
}  # fmt: skip
_NECK = 1.05


def head_frame(pose: Floats, size: int) -> tuple[Floats, Floats, Floats]:
    """Return the head centre's x, the head centre's y and half the head's height, all in pixels with shape (N,).

    `pose` holds N poses with the columns in `motion_paths.POSE`, and `size` is the frame's side length in pixels. The
    centre includes the displacement caused by rotating the head about the neck.
    """
    scale = pose[:, SCALE] * (HEAD * size)
    roll = pose[:, ROLL]
    x = pose[:, X] * size + scale * (_NECK * np.sin(roll) + 0.08 * pose[:, YAW])
    y = pose[:, Y] * size + scale * (_NECK * (1 - np.cos(roll)) + 0.13 * pose[:, PITCH])
    return x, y, scale


def card_maps(looks: Looks, pose: Floats, size: int) -> Floats:
    """Return the affine maps (N, L, 2, 3) that position each of the L drawing layers (hair, eyes, ...) on the screen.

    `pose` holds N poses with the columns in `motion_paths.POSE`, and `size` is the frame's side length in pixels.
    """
    n = len(pose)
    x, y, scale = head_frame(pose, size)
    yaw = pose[:, YAW]
    pitch = pose[:, PITCH]
    roll = pose[:, ROLL]
    mouth = pose[:, MOUTH]
    zero = np.zeros(n, np.float32)
    one = np.ones(n, np.float32)
    maps = np.zeros((n, len(LAYERS), 2, 3), np.float32)
    maps[:, 0, 0, 0] = maps[:, 0, 1, 1] = 1
    maps[:, _INDEX["body"]] = affine(pose[:, X] * size, pose[:, Y] * size, scale, zero, zero, zero, one, one)
    maps[:, _INDEX["neck"]] = affine(
        (pose[:, X] * size + x) / 2, (pose[:, Y] * size + y) / 2, scale, roll * 0.5, zero, zero, one, one
    )
    for name, depth in _DEPTH.items():
        dx = depth * yaw
        dy = 0.62 * depth * pitch
        ax = 1 - 0.16 * np.abs(yaw) if depth > 0.25 else one
        ay: Floats = one
        if name == "lips":
            dy = dy + 0.05 * mouth
            ay = 1 + 1.9 * mouth
        elif name == "mouth":
            dy = dy + 0.05 * mouth
            ay = 0.14 + mouth
        elif name == "beard":
            dy = dy + 0.04 * mouth
        elif name == "eyes":
            ay = 0.12 + 0.88 * pose[:, EYES]
        elif name == "iris":
            dx = dx + 0.055 * pose[:, GAZE]
        if name in ("eyes", "iris"):
            dy = dy - 0.02
        if name in ("lips", "mouth"):
            dy = dy + 0.57
        maps[:, _INDEX[name]] = affine(x, y, scale, roll, dx, dy, ax, ay)
    return maps


def _head_distance(x: Floats, y: Floats, looks: Looks) -> Floats:
    """Return the signed distance to the head's outline, a rounded shape whose lower half narrows towards the chin."""
    low = np.clip(y, 0, 1.1)
    qx = x / (col(looks.half_width) * (1 - col(looks.taper) * low * low))
    qx *= qx
    qy = y * y
    k = np.sqrt(np.maximum(qx + qy - col(looks.squareness) * np.minimum(qx, 1) * np.minimum(qy, 1), 0))
    return (k - 1) * np.float32(0.85)


def draw_people(painter: Painter, looks: Looks, pose: Floats, size: int) -> Floats:
    """Paint one person into each of the painter's N images.

    Returns:
        The affine maps (N, L, 2, 3) that position each of the L drawing layers (hair, eyes, ...) on the screen.
    """
    maps = card_maps(looks, pose, size)
    scale = pose[:, SCALE] * (HEAD * size)
    n = len(pose)
    one = np.ones(n, np.float32)
    width = looks.half_width
    shade = looks.skin * np.array([[0.80, 0.74, 0.74]], np.float32)

    def layer_named(name: str) -> tuple[Floats, int]:
        return maps[:, _INDEX[name]], _INDEX[name]

    # The body is a rounded bust that extends below the frame.
    transform, layer = layer_named("body")
    window = painter.window(transform, -1.55 * one, 1.1 * one, 1.55 * one, 3.6 * one)
    cover = coverage(ellipse(window.x, np.minimum(window.y - 2.25, 0), 1.42, 1.02), scale)
    light = 1.04 - 0.10 * window.x - 0.06 * (window.y - 1.5)
    window.paint(cover, looks.shirt, layer, light)
    collar = np.abs(ellipse(window.x, window.y - 1.22, 0.50, 0.40)) - 0.07
    window.paint(coverage(collar, scale) * cover, looks.shirt * 0.72, layer)

    # Long hair hangs behind the neck; short hair only rounds the skull.
    transform, layer = layer_named("hair_back")
    reach = width + 0.04 + 0.55 * looks.hair_rise
    crown = -1.02 - looks.hair_rise
    bottom = looks.hair_bottom
    knot = -1.08 - 0.65 * looks.hair_rise
    window = painter.window(
        transform, -reach, np.minimum(crown, knot - 0.30 * looks.bun), reach, np.maximum(bottom, 0.1)
    )
    shape = ellipse(window.x, window.y + 0.06, col(reach - 0.01), col(-crown - 0.06))
    half = np.maximum(bottom + 0.5, 0.3) / 2
    fall = box(window.x, window.y - col(half - 0.5), col(reach), col(half), col(np.minimum(half, 0.34)))
    short_hair_offset: NDArray[Any] = np.where(bottom > -0.2, 0, 9)  # A large distance hides the long hair.
    shape = np.minimum(np.maximum(shape, window.y - 0.1), fall + col(short_hair_offset))
    shape = np.minimum(shape, np.hypot(window.x, window.y - col(knot)) - col(0.32 * looks.bun - 0.05))
    dark = looks.hair * 0.80
    window.paint(coverage(shape, scale) * col(looks.hair_amount), dark, layer, 1.02 - 0.06 * window.y)

    transform, layer = layer_named("neck")
    window = painter.window(transform, -0.36 * one, 0.5 * one, 0.36 * one, 1.5 * one)
    shape = box(window.x, window.y - 0.95, 0.34, 0.50, 0.30)
    window.paint(coverage(shape, scale), shade, layer)

    transform, layer = layer_named("ears")
    window = painter.window(transform, -width - 0.16, -0.22 * one, width + 0.16, 0.30 * one)
    shape = ellipse(np.abs(window.x) - col(width - 0.01), window.y - 0.04, 0.13, 0.20)
    window.paint(coverage(shape, scale), looks.skin * 0.90, layer)

    transform, layer = layer_named("head")
    window = painter.window(transform, -width, -one, width, one)
    cover = coverage(_head_distance(window.x, window.y, looks), scale)
    light = 1.03 - 0.07 * window.x - 0.05 * window.y
    window.paint(cover, looks.skin, layer, light)
    cheeks = np.clip(1 - (np.square(np.abs(window.x) - 0.42) + np.square(window.y - 0.32)) / 0.045, 0, 1) * 0.28
    window.paint(cheeks * cover, looks.skin * 0.45 + looks.lips * 0.62, None)

    # Hair on the skull becomes visible at the back when the front hair layer shifts away.
    skull = np.maximum(-ellipse(window.x, window.y - 0.35, col(width * 0.98), 1.06), window.y + 0.05)
    window.paint(coverage(skull, scale) * cover * col(looks.hair_amount), looks.hair * 0.86, None)

    # The beard covers the lower face and is clipped to the head's outline.
    transform, layer = layer_named("beard")
    window = painter.window(transform, -width - 0.1, -0.1 * one, width + 0.1, 1.08 * one)
    outline = _head_distance(window.x, window.y - 0.03, looks) - 0.03
    shave = -ellipse(window.x, window.y - 0.10, col(width * 0.90), col(looks.beard_top * 0.25 + 0.22))
    shape = np.maximum(np.maximum(outline, shave), col(looks.beard_top - 0.12) - window.y)
    window.paint(coverage(shape, scale) * col(looks.beard), looks.hair * 0.88, layer)

    transform, layer = layer_named("lips")
    half_width = looks.mouth_rx
    window = painter.window(transform, -half_width - 0.02, -0.28 * one, half_width + 0.02, 0.22 * one)
    bend = col(1.7 * pose[:, SMILE])
    curved = window.y + bend * (window.x * window.x) / (1 + 2 * col(pose[:, MOUTH]))
    shape = ellipse(window.x, curved, col(half_width), col(looks.lip_ry))
    window.paint(coverage(shape, scale), looks.lips, layer)

    transform, layer = layer_named("mouth")
    window = painter.window(transform, -half_width, -0.6 * one, half_width, 0.22 * one)
    stretch = 0.14 + pose[:, MOUTH]
    curved = window.y + bend * (window.x * window.x) / col(stretch * (1 + 2 * pose[:, MOUTH]))
    inner = 0.045 + 0.12 * np.minimum(1.0, looks.lip_ry / 0.1)
    # Vertical distances in this layer are scaled by how far the mouth is open.
    shape = ellipse(window.x, curved * col(stretch), col(half_width * 0.84), col(inner * stretch))
    teeth = np.clip((-0.25 - curved / col(inner)) * 4, 0, 1) * col(np.clip(pose[:, MOUTH] * 3 - 0.4, 0, 1))
    inside = [gum + teeth * white for gum, white in ((96, 150), (34, 205), (44, 190))]
    window.paint(coverage(shape, scale), inside, layer)

    transform, layer = layer_named("nose")
    window = painter.window(transform, -looks.nose_rx - 0.05, -0.1 * one, looks.nose_rx + 0.05, looks.nose_y + 0.12)
    tip = ellipse(window.x, window.y - col(looks.nose_y), col(looks.nose_rx), 0.085)
    bridge = box(window.x, window.y - col(looks.nose_y / 2), 0.045, col(looks.nose_y / 2), 0.04)
    window.paint(coverage(np.minimum(tip, bridge), scale), shade, layer)

    transform, layer = layer_named("eyes")
    rx = looks.eye_rx
    ry = looks.eye_ry
    ex = looks.eye_x
    openness = 0.12 + 0.88 * pose[:, EYES]
    window = painter.window(transform, -ex - rx - 0.05, -ry * 1.6, ex + rx + 0.05, ry * 1.4)
    side = np.abs(window.x) - col(ex)
    lash = ellipse(side, (window.y + 0.25 * col(ry)) * col(openness), col(rx * 1.12), col(ry * openness * 1.05))
    window.paint(coverage(lash, scale), looks.skin * 0.22 + 12, layer)
    white = ellipse(side, window.y * col(openness), col(rx), col(ry * openness))
    window.paint(coverage(white, scale), np.full((n, 3), 250, np.float32), layer)

    # The iris moves within the white of the eye, so it is clipped to that shape, expressed in iris coordinates.
    eye_transform = transform
    transform, layer = layer_named("iris")
    radius = 0.78 * ry + 0.03
    window = painter.window(transform, -ex - rx, -radius, ex + rx, radius)
    disc = np.hypot(np.abs(window.x) - col(ex), window.y)
    gaze = col(0.055 * pose[:, GAZE] / eye_transform[:, 0, 0] * scale * np.cos(pose[:, ROLL]))
    cut = ellipse(np.abs(window.x + gaze) - col(ex), window.y, col(rx), col(ry * openness))
    window.paint(coverage(np.maximum(disc - col(radius), cut), scale), looks.iris, layer)
    window.paint(coverage(np.maximum(disc - col(radius * 0.52), cut), scale), np.full((n, 3), 16, np.float32), layer)

    transform, layer = layer_named("brows")
    brow_y = -(looks.eye_ry + 0.16)
    reach = 0.24 * one
    window = painter.window(transform, -ex - reach, brow_y - 0.2, ex + reach, brow_y + 0.2)
    side = np.abs(window.x) - col(ex)
    line = window.y - col(brow_y) - col(looks.brow_tilt) * side - 1.1 * side * side
    shape = box(side, line, 0.20, col(looks.brow), 0.03)
    brow = np.where(looks.hair.mean(1, keepdims=True) > 150, looks.hair * 0.62, looks.hair * 0.72 + 6)
    window.paint(coverage(shape, scale), brow.astype(np.float32), layer)

    transform, layer = layer_named("glasses")
    lens = 0.25 * one
    window = painter.window(transform, -width - 0.05, -0.34 * one, width + 0.05, 0.34 * one)
    side = np.abs(window.x) - col(np.maximum(ex, 0.31))
    corner_radius = 0.08 + 0.16 * looks.glasses_round
    rim = box(side, window.y - 0.01, col(lens), col(lens * 0.80 + 0.05 * looks.glasses_round), col(corner_radius))
    bar = np.maximum(np.abs(window.y + 0.04) - 0.04, -rim)
    bar = np.maximum(bar, np.abs(window.x) - col(width))
    window.paint(coverage(rim, scale) * col(0.16 * looks.glasses), np.full((n, 3), 235, np.float32), None)
    window.paint(coverage(np.minimum(np.abs(rim) - 0.052, bar), scale) * col(looks.glasses), looks.frame, layer)

    # The front hair is a cap with an opening for the face. The cap and the opening move as one layer.
    transform, layer = layer_named("hair_front")
    rise = looks.hair_rise
    rx = width + 0.03 + 0.45 * rise
    window = painter.window(transform, -rx, -1.02 - rise, rx, 0.25 * one)
    cap = ellipse(window.x, window.y + 0.06, col(rx), col(0.97 + rise))
    half_width = width * 0.90
    lean = window.x - col(0.35 * looks.parting)
    edge = col(looks.fringe_y) + 0.42 * lean * col(looks.parting) - window.y
    open_face = ellipse(window.x, window.y - 0.35, col(half_width), 1.05)
    hole = np.maximum(open_face, edge)
    shape = np.maximum(np.maximum(cap, -hole), window.y - 0.12)
    light = 1.0 + 0.22 * np.clip(1 - np.square((window.y + 0.72) / 0.18) - np.square((window.x + 0.25) / 0.45), 0, 1)
    light -= 0.06 * window.y
    shiny = [np.minimum(col(looks.hair[:, c]) * light, 255) for c in range(3)]
    window.paint(coverage(shape, scale) * col(looks.hair_amount), shiny, layer)
    return maps


def face_boxes(looks: Looks, pose: Floats, maps: Floats, size: int) -> Floats:
    """Return face bounding boxes (N, 4) as (x1, y1, x2, y2) in pixels. The boxes exclude the hair."""
    transform = maps[:, _INDEX["head"]]
    hx = np.hypot(transform[:, 0, 0] * looks.half_width, transform[:, 0, 1])
    hy = np.hypot(transform[:, 1, 0] * looks.half_width, transform[:, 1, 1])
    x = transform[:, 0, 2]
    y = transform[:, 1, 2]
    return np.stack([x - hx, y - hy, x + hx, y + hy], axis=1)


def face_landmarks(looks: Looks, maps: Floats) -> Floats:
    """Return five landmarks per face (N, 5, 2) in pixels.

    The order is left eye, right eye, nose, left mouth corner, right mouth corner, as seen by the viewer.
    """
    zero = np.zeros_like(looks.eye_x)
    points = (
        ("eyes", -looks.eye_x, zero),
        ("eyes", looks.eye_x, zero),
        ("nose", zero, looks.nose_y),
        ("lips", -looks.mouth_rx, zero),
        ("lips", looks.mouth_rx, zero),
    )
    out = np.empty((len(zero), 5, 2), np.float32)
    for i, (name, x, y) in enumerate(points):
        transform = maps[:, _INDEX[name]]
        out[:, i] = transform[:, :, 0] * x[:, None] + transform[:, :, 1] * y[:, None] + transform[:, :, 2]
    return out
