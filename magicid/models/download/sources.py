"""The download source and licence of each published model.

The sources of video models and their distillation LoRAs are defined in `magicid.video_models`. A source is selected by
the last component of the path in the recipe, so `models/antelopev2` and `/data/antelopev2` refer to the same model.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from functools import lru_cache

from magicid import video_models

MIRROR = "MAGICID_PACKS_URL"
"""The environment variable with the base URL of a mirror for model files that are not on the Hugging Face Hub."""

FREE = ("Apache-2.0", "MIT", "BSD-3-Clause")
"""The SPDX identifiers of licences that allow commercial use."""

_PACKS = "https://github.com/deepinsight/insightface/releases/download/model-zoo"
_RESEARCH = "insightface: non-commercial research only"
_DETECTOR = "opencv/face_detection_yunet/face_detection_yunet_2023mar.onnx"


@dataclass(frozen=True)
class Source:
    """The download source of one published model. Exactly one of `repository`, `faces`, `loras` and `file` is set.

    Attributes:
        name: The name of the model's folder.
        key: A recipe key that can use this model, such as `rewards.motion`. It determines how the files are validated.
        licence: The licence that the user must accept. Licences that allow commercial use are written as SPDX
            identifiers, joined by " AND ".
        repository: The repository id on the Hugging Face Hub.
        faces: The Hub files of a face recogniser and a face detector, each as OWNER/NAME/FILE.
        loras: The Hub files of a distillation LoRA, each as OWNER/NAME/PATH.
        address, file: The base URL and name of a single file, which is unpacked or converted after the download.
        kind: For a video model, its `backbone.kind`.
    """

    name: str
    key: str
    licence: str
    repository: str = ""
    faces: tuple[str, ...] = ()
    address: str = ""
    file: str = ""
    kind: str = ""
    loras: tuple[str, ...] = field(default=(), repr=False)

    @property
    def url(self) -> str:
        """The download URL of `file`, on the mirror if one is configured."""
        return f"{(os.environ.get(MIRROR) or self.address).rstrip('/')}/{self.file}"

    @property
    def hub_files(self) -> tuple[str, ...]:
        """The single files to download from the Hub, each as OWNER/NAME/PATH."""
        return (*self.faces, *self.loras)

    @property
    def origin(self) -> str:
        """The repository ids or the URL that the model comes from."""
        repositories = dict.fromkeys("/".join(file.split("/")[:2]) for file in self.hub_files)
        return self.repository or " and ".join(repositories) or self.url


OTHERS = (
    Source("auraface", "rewards.identity", "Apache-2.0 AND MIT", faces=("fal/AuraFace-v1/glintr100.onnx", _DETECTOR)),
    Source(
        "sface",
        "evaluation.identity",
        "Apache-2.0 AND MIT",
        faces=("opencv/face_recognition_sface/face_recognition_sface_2021dec.onnx", _DETECTOR),
    ),
    *(
        Source(name, "rewards.identity", _RESEARCH, address=_PACKS, file=f"{name}.zip")
        for name in ("antelopev2", "buffalo_l", "buffalo_m", "buffalo_s", "buffalo_sc")
    ),
    Source(
        "raft",
        "rewards.motion",
        "BSD-3-Clause code; weights trained on data with non-commercial terms",
        address="https://download.pytorch.org/models",
        file="raft_large_C_T_SKHT_V2-ff5fadd5.pth",
    ),
    Source("Qwen2.5-VL-7B-Instruct", "rewards.semantics", "Apache-2.0", "Qwen/Qwen2.5-VL-7B-Instruct"),
    Source("sam2.1-hiera-tiny", "sft.segmenter", "Apache-2.0", "facebook/sam2.1-hiera-tiny"),
    Source("clip-vit-base-patch32", "evaluation.clip", "MIT", "openai/clip-vit-base-patch32"),
    Source("siglip-base-patch16-224", "evaluation.clip", "Apache-2.0", "google/siglip-base-patch16-224"),
)


def is_free(licence: str) -> bool:
    """Return whether a licence expression allows commercial use."""
    return {part.lower() for part in licence.split(" AND ")} <= {name.lower() for name in FREE}


@lru_cache(maxsize=1)
def known() -> tuple[Source, ...]:
    """Return the sources of all published models, with the video models first."""
    video = [
        Source(
            release.repository.rpartition("/")[2], "backbone.path", model.licence, release.repository, kind=model.kind
        )
        for model in video_models.known().values()
        for release in model.published
    ]
    distillations = [
        Source(lora.name, "fast.lora", lora.licence, kind=model.kind, loras=lora.files)
        for model in video_models.known().values()
        for release in model.published
        if (lora := release.distillation)
    ]
    return (*video, *distillations, *OTHERS)


def find(location: str) -> Source | None:
    """Return the source of the model that a location refers to, or None if it is unknown."""
    if repository := hub_id(location):
        return next((source for source in known() if source.repository == repository.partition("@")[0]), None)
    name = location.rstrip("/").rpartition("/")[2]
    return next((source for source in known() if source.name == name), None)


def hub_id(location: str) -> str | None:
    """Return the Hugging Face Hub repository that a model location refers to, or None if it is not a Hub location.

    A Hub location is either `hf://OWNER/NAME`, or the plain `OWNER/NAME` of a model that magicid knows.

    Any other `OWNER/NAME` is treated as a relative path, so that a missing folder never triggers a download.
    """
    if location.startswith("hf://"):
        return location.removeprefix("hf://").strip("/")
    return location if any(source.repository == location for source in known() if source.repository) else None
