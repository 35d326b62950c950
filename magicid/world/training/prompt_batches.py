"""Sequence packing for training the face world's Qwen2-VL: several questions about a clip share one sequence.

Every question attends to the clip but not to the other questions, and all questions start at the same position ID. The
answers therefore equal those of separate conversations, which a test verifies. The vision tower attends only within a
pair of frames, so all pairs are processed as one batch instead of sequentially.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor
from transformers import Qwen2VLForConditionalGeneration, Qwen2VLProcessor
from transformers.modeling_outputs import BaseModelOutputWithPooling
from transformers.models.qwen2_vl.modeling_qwen2_vl import rotate_half
from transformers.vision_utils import get_vision_position_ids

IGNORE = -100
VISION_END = "<|vision_end|>"


def vision_features(model: Qwen2VLForConditionalGeneration, pixels: Tensor, grid: tuple[int, int, int]) -> Tensor:
    """Run Qwen2-VL's vision tower on video patches and return one feature vector per video token.

    `pixels` has one row per flattened patch. All clips must have the same `grid`, which is the number of patches along
    time, height and width. Neighbouring patches are merged into one token.
    """
    visual = model.model.visual
    _, height, width = grid
    position_ids = get_vision_position_ids(
        torch.tensor([[1, height, width]], device=pixels.device), visual.spatial_merge_size
    )
    hidden = F.linear(pixels, visual.patch_embed.proj.weight.flatten(1))
    hidden = hidden.view(-1, height * width, hidden.shape[-1])
    rotary = getattr(visual, "rotary_emb", None) or visual.rotary_pos_emb  # Newer transformers renamed it.
    cos, sin = (t[None, None] for t in rotary(hidden, position_ids))
    for block in visual.blocks:
        attention = block.attn
        qkv = attention.qkv(block.norm1(hidden)).unflatten(-1, (3, attention.num_heads, -1))
        query, key, value = qkv.permute(2, 0, 3, 1, 4).unbind(0)
        query, key = (t * cos.to(t.dtype) + rotate_half(t) * sin.to(t.dtype) for t in (query, key))
        mixed = F.scaled_dot_product_attention(query, key, value, scale=attention.scaling)
        hidden = hidden + attention.proj(mixed.transpose(1, 2).flatten(2))
        hidden = hidden + block.mlp(block.norm2(hidden))
    return visual.merger(hidden.flatten(0, 1))


@dataclass(frozen=True)
class States:
    """The activations of one forward pass over B sequences of T tokens, with hidden width D.

    Attributes:
        last: The language model's last hidden states (B, T, D).
        middle: The hidden states (B, T, D) of its middle layer.
        video: The vision tower's features (B, frame pairs, tokens per frame pair, D).
    """

    last: Tensor
    middle: Tensor
    video: Tensor


class PackedEncoder:
    """Packs each clip and all of its questions and answers into one input sequence for Qwen2-VL.

    All clips in a batch must have the same number of questions.

    Args:
        processor: The model's Qwen2-VL processor.
        grid: The number of patches per clip along time, height and width.
    """

    def __init__(self, processor: Qwen2VLProcessor, grid: tuple[int, int, int] = (7, 6, 6)) -> None:
        self.processor = processor
        self.tokenizer = processor.tokenizer
        self.grid = grid
        merge = processor.video_processor.merge_size
        self.video_tokens = grid[0] * grid[1] * grid[2] // merge**2
        self.merged = (grid[0], grid[1] // merge, grid[2] // merge)
        self._token_cache: dict[str, tuple[list[int], list[int]]] = {}
        self.end = int(self.tokenizer.convert_tokens_to_ids("<|im_end|>"))
        self.video = int(self.tokenizer.convert_tokens_to_ids("<|video_pad|>"))

    def conversation(self, text: str) -> tuple[list[int], list[int]]:
        """Tokenize a chat prompt that consists of a video followed by `text`, and split it after the video.

        The first list of token IDs ends with the video's end token. The second list holds the remaining IDs.
        """
        if text not in self._token_cache:
            content: Any = [{"type": "video"}, {"type": "text", "text": text}]
            chat = self.processor.apply_chat_template(
                [{"role": "user", "content": content}], tokenize=False, add_generation_prompt=True
            )
            before, after = chat.replace("<|video_pad|>", "<|video_pad|>" * self.video_tokens).split(VISION_END)
            self._token_cache[text] = (
                self.tokenizer(before + VISION_END)["input_ids"],
                self.tokenizer(after)["input_ids"],
            )
        return self._token_cache[text]

    def _prefix_positions(self, length: int) -> Tensor:
        """Return the rotary position IDs (3, length) of the tokens up to the end of the video.

        The three rows are the time, height and width positions, as `SemanticsReward` passes them to the model.
        """
        start = length - self.video_tokens - 1
        times, rows, columns = self.merged
        grid = torch.stack(torch.meshgrid(*map(torch.arange, (times, rows, columns)), indexing="ij")).reshape(3, -1)
        lead = torch.arange(start).expand(3, -1)
        after = start + max(rows, columns)
        return torch.cat([lead, grid + start, torch.full((3, 1), after)], 1)

    def pixels(self, frames: NDArray[np.uint8]) -> Tensor:
        """Split clips (B, F, H, W, 3) into patches with the video processor, and return one flattened patch per row."""
        videos = [torch.from_numpy(clip).permute(0, 3, 1, 2) for clip in np.ascontiguousarray(frames)]
        return self.processor.video_processor(videos=videos, return_tensors="pt")["pixel_values_videos"]

    def __call__(
        self, frames: NDArray[np.uint8], texts: Sequence[Sequence[str]], answers: Sequence[Sequence[str]]
    ) -> tuple[dict[str, Tensor], Tensor]:
        """Pack B clips with their questions (`texts`) and answers, and return the model inputs and the labels.

        There is one label per token. It is the token's ID for answer tokens and for the token that ends an answer. All
        other labels are -100, which the loss ignores.
        """
        prefix = self.conversation(texts[0][0])[0]
        base = self._prefix_positions(len(prefix))
        rows = []
        labels = []
        segments = []
        positions = []
        for clip_questions, clip_answers in zip(texts, answers):
            row = list(prefix)
            label = [IGNORE] * len(prefix)
            segment = [0] * len(prefix)
            position = [base]
            for number, (text, answer) in enumerate(zip(clip_questions, clip_answers), 1):
                question_ids = self.conversation(text)[1]
                answer_ids = [*self.tokenizer(answer)["input_ids"], self.end]
                row += question_ids + answer_ids
                label += [IGNORE] * len(question_ids) + answer_ids
                segment += [number] * (len(question_ids) + len(answer_ids))
                position.append((base[0, -1] + 1 + torch.arange(len(question_ids) + len(answer_ids))).expand(3, -1))
            rows.append(row)
            labels.append(label)
            segments.append(segment)
            positions.append(torch.cat(position, 1))
        length = max(map(len, rows))

        def padded(values: list[list[int]], fill: int) -> Tensor:
            return torch.tensor([v + [fill] * (length - len(v)) for v in values])

        segment_ids = padded(segments, -1)
        same = segment_ids[:, :, None] == segment_ids[:, None, :]
        visible = (same | (segment_ids == 0)[:, None, :]) & torch.ones(length, length, dtype=torch.bool).tril()
        inputs = {
            "input_ids": padded(rows, self.tokenizer.pad_token_id),
            "attention_mask": visible[:, None],
            "position_ids": torch.stack([F.pad(p, (0, length - p.shape[1])) for p in positions], 1),
            "pixels": self.pixels(frames),
        }
        return inputs, padded(labels, IGNORE)

    def states(self, model: Qwen2VLForConditionalGeneration, inputs: dict[str, Tensor]) -> States:
        """Run the model on packed inputs."""
        features = vision_features(model, inputs["pixels"], self.grid)
        video = BaseModelOutputWithPooling(pooler_output=(features,))  # type: ignore[arg-type]
        outputs = model.model(
            input_ids=inputs["input_ids"],
            attention_mask=inputs["attention_mask"],
            position_ids=inputs["position_ids"],
            mm_encoder_outputs={"video": video},
            use_cache=False,
            output_hidden_states=True,
        )
        middle = outputs.hidden_states[len(outputs.hidden_states) // 2]
        by_time = features.view(len(inputs["input_ids"]), self.grid[0], -1, features.shape[-1])
        return States(outputs.last_hidden_state, middle, by_time)

    def by_time(self, hidden: Tensor, input_ids: Tensor) -> Tensor:
        """Select the hidden state at the last video token of each pair of frames, as (B, frame pairs, width)."""
        video = hidden[input_ids == self.video].view(len(hidden), self.grid[0], -1, hidden.shape[-1])
        return video[:, :, -1]
