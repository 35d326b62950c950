"""The limits on an uploaded video, the names of its stills, and the advice for the person in it."""

from __future__ import annotations

import re

VIDEO_ID_PATTERN = "[0-9a-f]{8}"
_STILL_NAME = re.compile(rf"video-({VIDEO_ID_PATTERN})-\d+ms\.jpg")

MAX_SECONDS = 120
MAX_FRAMES = 240 * MAX_SECONDS  # Phones record slow motion at up to 240 frames per second.
MAX_SIDE_PX = 4096

MESSAGES = {
    "empty_file": "This file is empty. Record the video again.",
    "unsupported_format": "This file is not a video in a supported format. Record one with your phone's camera, or "
    "use an MP4, MOV or WebM file with H.264, HEVC, VP8, VP9 or AV1.",
    "corrupt_file": "This video is damaged or incomplete. Record it again.",
    "video_too_long": f"This video is longer than {MAX_SECONDS} seconds. Film yourself for about ten seconds.",
    "too_many_pixels": "The resolution of this video is higher than 4K. Choose a lower one in your camera's settings.",
    "video_too_complex": "This video could not be processed. Film about ten seconds at a lower resolution.",
    "no_face": "No face was found in this video. Hold the phone at eye level, with your whole face in the picture.",
    "face_too_small": "Your face is too small in this video. Hold the phone closer.",
    "rotated": "Your face is sideways in this video. Hold the phone upright while you film.",
    "several_faces": "This video shows more than one person. Film yourself alone.",
    "mixed_people": "The person in this video seems to change. Film yourself alone, from start to finish.",
    "different_person": "This video seems to show a different person than the photos. Film the same person, or remove "
    "those photos.",
    "duplicate_photo": "The pictures in this video have already been uploaded. Record a new video.",
    "photo_taken_down": "These pictures were removed earlier, and a video does not bring them back. Record a new one.",
    "too_many_photos": "There is no room for more photos. Remove some or replace an earlier video, and upload this "
    "one again.",
    "too_dark": "This video is dark. Find more light, for example by facing a window, and film again.",
    "low_resolution": "The resolution of this video is low, so your face may look blurred in videos. Film in HD with "
    "your phone's camera app, and then choose that video here.",
    "too_few_stills": "This video has too few different views of your face. Film again, and slowly turn your head to "
    "both sides.",
    "head_not_turned": "This video does not show your face from both sides. Film again: hold the phone still, and "
    "slowly turn your head halfway to each shoulder.",
    "stills_alike": "All your pictures come from this video, and they look alike. For a better result, add photos or "
    "a video from another place, in other clothes.",
    "little_room": "There was room for only some of this video's pictures. To use more, remove some photos or replace "
    "an earlier video, and upload this one again.",
}
"""The sentence that an app can show for each code. The last six can accompany accepted stills."""


def still_name(video_id: str, time_ms: int) -> str:
    """Return the photo name of a video's still. The names of one video sort by time."""
    return f"video-{video_id}-{time_ms:06d}ms.jpg"


def video_of(photo_name: str) -> str | None:
    """Return the id of the video that a photo is a still of, or None for another photo."""
    match = _STILL_NAME.fullmatch(photo_name)
    return match[1] if match else None
