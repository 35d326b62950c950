"""The limits on an uploaded video, and the advice for the person in it."""

from __future__ import annotations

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
    "too_many_photos": "There is no room for more photos. Remove some, and upload the video again.",
    "too_dark": "This video is dark. Find more light, for example by facing a window, and film again.",
    "too_few_stills": "This video has too few different views of your face. Film again, and slowly turn your head to "
    "both sides.",
    "stills_alike": "The pictures from this video look alike. For a better result, turn your head further, or add a "
    "video or photos from another place.",
}
"""The sentence that an app can show for each code. The last three can accompany accepted stills."""
