"""Trains the small Qwen2-VL model that rates how well a clip matches its prompt.

The model receives the same question and chat template as the large vision-language model in production. The target
ratings come from the rules in `prompt_examples`, and the loss is computed on the answer tokens. A model this small also
needs auxiliary losses. Linear heads, which are discarded after training, predict:

- the head pose, from the vision tower (which is first pretrained without the language model);
- the change in pose, from the language model's states at the video tokens;
- the clip's action and place, from the state at the end of the video;
- the action and place of both the clip and the prompt, from the middle layer just before the answer;
- whether the clip and the prompt agree, from the last layer just before the answer.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AutoModelForImageTextToText, AutoProcessor, Qwen2VLForConditionalGeneration

from magicid.rewards.semantics import RATING_QUESTION
from magicid.world.language import ACTIONS, PLACES, STILL, caption
from magicid.world.prompt_model import make_model, make_processor
from magicid.world.training.clip_pool import clip_pool
from magicid.world.training.degradation import degrade, fold_frames, unfold_frames
from magicid.world.training.loop import autocast, choose_device, train_loop, written_whole
from magicid.world.training.prompt_batches import IGNORE, PackedEncoder, vision_features
from magicid.world.training.prompt_examples import (
    POSE_SPREAD,
    STILL_CLASS,
    Examples,
    draw_examples,
    other_than,
    question,
)

STEPS = 1700
BATCH = 20
VISION_STEPS = 1300
VISION_BATCH = 24
TOKENS_PER_TIME = 9


class _WithAuxiliaryHeads(nn.Module):
    """The rating model together with the linear heads for its auxiliary training losses."""

    def __init__(self, model: Qwen2VLForConditionalGeneration) -> None:
        super().__init__()
        self.model = model
        width = model.lm_head.in_features
        poses = len(POSE_SPREAD)
        self.named = nn.Linear(width, STILL_CLASS + 1 + len(PLACES))
        self.pose = nn.Linear(TOKENS_PER_TIME * width, 2 * poses)
        self.change = nn.Linear(width, poses)
        self.place = nn.Linear(width, len(PLACES))
        self.shown = nn.Linear(width, STILL_CLASS + 1 + len(PLACES))
        self.asked = nn.Linear(width, STILL_CLASS + 1 + len(PLACES))
        self.agree = nn.Linear(width, 2)


def _pair_frames(pose: NDArray[np.float32], device: torch.device) -> Tensor:
    """Group the poses of consecutive frames into pairs, because the vision tower encodes two frames at a time.

    Poses of shape (B, F, K), with K values per frame, become (B, (F + 1) / 2, 2, K). The last frame is repeated to
    complete its pair, as it is in the video processor.
    """
    return torch.from_numpy(pose[:, [*range(pose.shape[1]), -1]]).unflatten(1, (-1, 2)).to(device)


def vision_loss(
    module: _WithAuxiliaryHeads, encode: PackedEncoder, examples: Examples, device: torch.device
) -> dict[str, Tensor]:
    """Compute the vision tower's pretraining loss: the error in predicting head pose and place from its features."""
    with _training_context(device):
        features = vision_features(module.model, encode.pixels(examples.frames).to(device), encode.grid)
        features = features.view(len(examples.frames), encode.grid[0], TOKENS_PER_TIME, -1)
        predicted_pose = module.pose(features.flatten(2))
        place_logits = module.place(features.mean((1, 2)))
    pose = F.smooth_l1_loss(predicted_pose.float(), _pair_frames(examples.pose, device).flatten(2))
    place = F.cross_entropy(place_logits.float(), torch.from_numpy(examples.places).to(device))
    return {"loss": pose + 0.1 * place, "pose": pose, "place": place}


@contextmanager
def _training_context(device: torch.device) -> Iterator[None]:
    """Enable bfloat16 autocast. On a CPU, also disable fused attention, because its backward pass is slow there."""
    with autocast(device), sdpa_kernel(SDPBackend.MATH) if device.type == "cpu" else nullcontext():
        yield


def training_loss(
    module: _WithAuxiliaryHeads, encode: PackedEncoder, examples: Examples, device: torch.device
) -> dict[str, Tensor]:
    """Compute the cross entropy of the answer tokens plus the losses of the auxiliary heads."""
    inputs, labels = encode(examples.frames, examples.texts, examples.answers)
    inputs = {k: v.to(device) for k, v in inputs.items()}
    labels = labels.to(device)
    is_answer = labels != IGNORE
    is_question_end = is_answer[:, 1:] & ~is_answer[:, :-1]
    with _training_context(device):
        states = encode.states(module.model, inputs)
        hidden = states.last[:, :-1]
        logits = module.model.lm_head(hidden[is_answer[:, 1:]])
        video_logits = module.named(states.last[inputs["input_ids"] == module.model.config.vision_end_token_id])
        predicted_pose = module.pose(states.video.flatten(2))
        predicted_change = module.change(encode.by_time(states.last, inputs["input_ids"]))
        middle = F.layer_norm(states.middle[:, :-1][is_question_end], states.middle.shape[-1:])
        shown = module.shown(middle)
        asked = module.asked(middle)
        agree = module.agree(hidden[is_question_end])
    actions = torch.from_numpy(np.where(examples.actions == STILL, STILL_CLASS, examples.actions)).to(device)
    clip_labels = torch.stack([actions, torch.from_numpy(examples.places).to(device)], 1)
    prompt_labels = torch.from_numpy(examples.asked).to(device)
    repeated = clip_labels[:, None].expand_as(prompt_labels)
    rated = prompt_labels[..., 0].flatten() != IGNORE
    same = (prompt_labels == repeated).flatten(0, 1)[rated].float()
    pairs = _pair_frames(examples.pose, device)
    losses = {
        "answer": F.cross_entropy(logits.float(), labels[:, 1:][is_answer[:, 1:]]),
        "video": _action_place_loss(video_logits, clip_labels),
        "pose": F.smooth_l1_loss(predicted_pose.float(), pairs.flatten(2)),
        "change": F.smooth_l1_loss(predicted_change.float(), pairs.mean(2).diff(dim=1, prepend=pairs[:, :1].mean(2))),
        "shown": _action_place_loss(shown, repeated.flatten(0, 1)),
        "asked": _action_place_loss(asked, prompt_labels.flatten(0, 1)),
        "agree": F.binary_cross_entropy_with_logits(agree[rated].float(), same),
    }
    auxiliary = (
        0.3 * losses["video"] + 2 * (losses["pose"] + losses["change"]) + 0.3 * (losses["shown"] + losses["asked"])
    )
    return {"loss": losses["answer"] + auxiliary + losses["agree"], **losses}


def _action_place_loss(logits: Tensor, truth: Tensor) -> Tensor:
    """Return the action's cross entropy plus the place's cross entropy.

    `logits` (N, 9 + 8) holds 9 action classes, including "no action", followed by 8 place classes. `truth` (N, 2) holds
    the correct action index and place index.
    """
    action, place = logits.float().split([STILL_CLASS + 1, len(PLACES)], dim=-1)
    return F.cross_entropy(action, truth[:, 0]) + F.cross_entropy(place, truth[:, 1])


@torch.no_grad()
def expected_ratings(
    model: Qwen2VLForConditionalGeneration,
    encode: PackedEncoder,
    frames: NDArray[np.uint8],
    prompts: list[list[str]],
    batch: int = 16,
) -> NDArray[np.float64]:
    """Rate clips (B, F, H, W, 3) against Q prompts each, and return ratings (B, Q) in 1..10.

    Each rating is the expected value under the model's probabilities for the answers 1 to 10.
    """
    digits = [int(encode.tokenizer.convert_tokens_to_ids(str(d))) for d in range(10)]
    results = []
    for start in range(0, len(prompts), batch):
        texts = [[question(p) for p in clip_prompts] for clip_prompts in prompts[start : start + batch]]
        inputs, labels = encode(
            frames[start : start + batch], texts, [["1"] * len(clip_prompts) for clip_prompts in texts]
        )
        logits = model.lm_head(encode.states(model, inputs).last).double()
        # Find the positions of the answer token "1".
        rows, columns = torch.nonzero((labels != IGNORE) & (labels != encode.end), as_tuple=True)
        first_digit = logits[rows, columns - 1].softmax(-1)[:, digits].numpy()
        then_zero = logits[rows, columns].softmax(-1)[:, digits[:1]].numpy()
        probabilities = np.concatenate(
            [first_digit[:, 1:2] * (1 - then_zero), first_digit[:, 2:], first_digit[:, 1:2] * then_zero], 1
        )
        results.append(((probabilities * np.arange(1, 11)).sum(1) / probabilities.sum(1)).reshape(len(texts), -1))
    return np.concatenate(results)


def area_under_curve(right: NDArray[np.float64], wrong: NDArray[np.float64]) -> float:
    """Return the ROC AUC: the probability that a rating in ``right`` exceeds one in ``wrong``. Ties count as half."""
    difference = right[:, None] - wrong[None]
    return float((difference > 0).mean() + 0.5 * (difference == 0).mean())


def measure(folder: Path, clips: int = 240, seed: int = 950_000) -> dict[str, float]:
    """Evaluate how well the model in ``folder`` separates correct from wrong prompts, on clips of unseen people.

    The model is loaded in the same way as in production. The result has these keys:

    - `auc_action`, `auc_place`, `auc_both`: the ROC AUC of correct prompts against prompts with a wrong action, a wrong
      place, or both.
    - `auc_still`: the AUC of moving clips against frozen clips with the same prompt.
    - `auc_degraded`: the AUC against all three kinds of wrong prompt, on clips with added blur and noise.
    - `right`, `wrong_action`, `wrong_place`, `wrong_both`, `still`: the mean rating in each case.
    """
    encode = PackedEncoder(AutoProcessor.from_pretrained(folder))
    model = AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32).eval()
    pool = clip_pool(clips, seed)
    rng = np.random.default_rng(seed)
    names = ("right", "wrong_action", "wrong_place", "wrong_both")
    prompts = []
    for action, place in zip(pool.actions.tolist(), pool.places.tolist()):
        other = other_than(action, len(ACTIONS), rng), other_than(place, len(PLACES), rng)
        prompts.append([caption(*pair) for pair in ((action, place), (other[0], place), (action, other[1]), other)])
    table = expected_ratings(model, encode, pool.frames, prompts)
    ratings = dict(zip(names, table.T))
    frozen = np.repeat(pool.frames[:, 6:7], pool.frames.shape[1], axis=1)
    ratings["still"] = expected_ratings(model, encode, frozen, [p[:1] for p in prompts])[:, 0]
    metrics = {
        f"auc_{name.removeprefix('wrong_')}": area_under_curve(ratings["right"], values)
        for name, values in ratings.items()
        if name != "right"
    }
    degraded = unfold_frames(degrade(fold_frames(pool.frames), rng))
    degraded_ratings = expected_ratings(model, encode, degraded, prompts)
    metrics["auc_degraded"] = area_under_curve(degraded_ratings[:, 0], degraded_ratings[:, 1:].ravel())
    return metrics | {name: float(values.mean()) for name, values in ratings.items()}


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the model that rates how well a clip matches its prompt, save it to ``out`` and return its metrics.

    AutoProcessor and AutoModelForImageTextToText can load the saved folder. A batch has 20 clips with three questions
    each. See `magicid.world.build.Train` for the arguments.
    """
    steps = STEPS if steps is None else steps
    torch.manual_seed(0)
    torch_device = choose_device(device)
    processor = make_processor(RATING_QUESTION)
    module = _WithAuxiliaryHeads(make_model(processor.tokenizer)).to(torch_device)
    encode = PackedEncoder(processor)
    pool = clip_pool(5000, seed=61)

    def vision_step(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        return vision_loss(module, encode, draw_examples(pool, VISION_BATCH, rng, amount=0.6), torch_device)

    tower = [*module.model.model.visual.parameters(), *module.pose.parameters(), *module.place.parameters()]
    optimizer = torch.optim.AdamW(tower, lr=1.5e-3, weight_decay=0.02, betas=(0.9, 0.98))
    vision_steps = round(VISION_STEPS * min(1.0, steps / STEPS))
    train_loop("prompt: vision", module, optimizer, vision_step, steps=vision_steps, folder=work / "vision", seed=1)

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        return training_loss(module, encode, draw_examples(pool, BATCH, rng), torch_device)

    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-3, weight_decay=0.02, betas=(0.9, 0.98))
    train_loop("prompt", module, optimizer, step_function, steps=steps, folder=work, average=0.99)
    with written_whole(out) as temporary:
        module.model.half().save_pretrained(temporary)
        processor.save_pretrained(temporary)
    return measure(out)
