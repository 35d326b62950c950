"""Describes one clip of a report's comparison, with its metrics."""

from __future__ import annotations

from dataclasses import dataclass

from magicid.evaluation.report.media import Media, Video
from magicid.schema import MetricRow


@dataclass(frozen=True)
class Shot:
    """One clip in the report's side-by-side comparison of methods.

    `video` is the embedded clip, or the reason why it cannot be shown. `caption` lists the clip's metrics.
    """

    method: str
    video: Video | str
    caption: str = ""


def make_shot(method: str, row: MetricRow | None, media: Media) -> Shot:
    if row is None:
        return Shot(method, "no clip")
    if row.video_uri is None:
        return Shot(method, row.error or "no clip")
    values = [
        ("face", row.face_sim, 2),
        ("motion", row.dynamic_magnitude, 1),
        ("head", row.head_motion, 1),
        ("prompt", row.prompt_score, 2),
    ]
    caption = " · ".join(f"{name} {value:.{digits}f}" for name, value, digits in values if value is not None)
    return Shot(method, media.video(row.video_uri), caption or row.error or "not measured")
