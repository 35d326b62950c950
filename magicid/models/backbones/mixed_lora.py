"""Applies different LoRAs to each row of a batch, without modifying the transformer.

For a linear layer with input x, a forward hook adds scale * (B @ A @ x + bias) to the output, where A and B are the
matrices of that row's LoRA. Module names and weights do not change. The LoRAs are copied into persistent buffers, so
swapping a LoRA needs no allocation, renaming or recompilation. Several LoRAs on one row are concatenated along the rank
axis, which is equivalent to summing their outputs. Lower ranks are padded with zeros.

For clips with several people, a row can also weight each of its LoRAs per video token.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast
from uuid import uuid4

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from magicid.errors import AdapterError
from magicid.models.backbones import adapter_slot, differences, token_parallel

_BIAS = ".lora_B.bias"
_ACTION = "use an adapter for this base model, loaded with `magicid.adapters.load`"


@dataclass(frozen=True, eq=False)
class LoraWeights:
    """One LoRA in memory, in the form that `MixedLora` takes.

    Attributes:
        tensors: module name -> (A (r, in), B (out, r)), on the transformer's device and in its dtype.
        scale: the multiplier for the LoRA's output, which is alpha / r as trained.
        biases: module name -> bias (out,). Few LoRAs have biases, such as those extracted from full fine-tunes.
        differences: parameter name -> a float32 tensor that is added to that parameter, such as a norm's weight.
        source: a unique object that stands for these tensors. `MixedLora` uses it to remember which LoRA a buffer
            holds, without keeping the tensors in memory. It stays equal when it is sent to another process.
    """

    tensors: Mapping[str, tuple[Tensor, Tensor]]
    scale: float
    source: object = field(default_factory=uuid4, repr=False)
    biases: Mapping[str, Tensor] = field(default_factory=dict)
    differences: Mapping[str, Tensor] = field(default_factory=dict)

    @classmethod
    def from_published(
        cls, state: dict[str, Tensor], alpha: float, transformer: nn.Module, *, on_host: bool = False
    ) -> LoraWeights:
        """Create the weights from the tensors of an adapter file.

        Args:
            state: the file's tensors. Each adapted module has `transformer.<module>.lora_A.weight` (rank, in),
                `lora_B.weight` (out, rank) and optionally `lora_B.bias` (out,). The difference of a whole parameter
                is named `transformer.<parameter>.lora_diff`.
            on_host: whether to leave the converted tensors on the CPU. `moved_to` must then be called before their use.

        Raises:
            AdapterError: the tensors do not fit this transformer, or a tensor or `alpha` is not finite.
        """
        if not isinstance(alpha, int | float) or not math.isfinite(alpha):  # Alpha comes from an untrusted file too.
            raise AdapterError(f"alpha is {alpha!r}, which is not a finite number", "publish the adapter again")
        matrices = {key: tensor for key, tensor in state.items() if not key.endswith((_BIAS, differences.SUFFIX))}
        rank = adapter_slot.check(transformer, matrices)
        broken = next((name for name, tensor in state.items() if not _is_finite(tensor)), None)
        if broken is not None:
            raise AdapterError(f"{broken} contains values that are not finite", "train the adapter again")
        tensors = {}
        biases = {}
        for key in sorted(key for key in state if key.endswith(".lora_A.weight")):
            name = adapter_slot.module_name(key, transformer)
            dtype = _compute_dtype(transformer.get_submodule(name), transformer)
            a, b = (state[half].to(dtype) for half in (key, key.replace(".lora_A.", ".lora_B.")))
            tensors[name] = (a, b)
            bias = state.get(key.replace(".lora_A.weight", _BIAS))
            if bias is not None:
                biases[name] = bias.to(dtype)
        fitting = [len(tensors[name][1]) == len(bias) and bias.ndim == 1 for name, bias in biases.items()]
        if not all(fitting) or len(fitting) != sum(key.endswith(_BIAS) for key in state):
            raise AdapterError("a bias has no matching LoRA, or its size differs from its layer's", _ACTION)
        changes = differences.from_published(state, transformer, on_host=True)
        lora = cls(tensors, alpha / rank, biases=biases, differences=changes)
        return lora if on_host else lora.moved_to(transformer)

    def moved_to(self, transformer: nn.Module) -> LoraWeights:
        """Return a LoRA with a `source` of its own, whose tensors are on the devices of the transformer's layers."""
        devices = {name: cast(Tensor, transformer.get_submodule(name).weight).device for name in self.tensors}
        changes = {name: change.to(transformer.get_parameter(name).device) for name, change in self.differences.items()}
        return LoraWeights(
            {name: (a.to(devices[name]), b.to(devices[name])) for name, (a, b) in self.tensors.items()},
            self.scale,
            biases={name: bias.to(devices[name]) for name, bias in self.biases.items()},
            differences=changes,
        )

    @property
    def nbytes(self) -> int:
        """The total size of all tensors, in bytes."""
        groups = (*self.tensors.values(), self.biases.values(), self.differences.values())
        return sum(tensor.nbytes for group in groups for tensor in group)

    def scaled(self, factor: float) -> LoraWeights:
        """Return a LoRA that shares these tensors and has `factor` times the scale."""
        return self if factor == 1 else replace(self, scale=self.scale * factor)


@dataclass
class _Site:
    """The buffers that hold one linear layer's LoRA matrices for every row of the batch.

    Their shape is (rows, rank, width), so a smaller batch or rank uses a leading slice of the same buffers.
    """

    a: Tensor  # (rows, rank, in)
    b: Tensor  # (rows, rank, out): B transposed, times the scale
    bias: Tensor  # (rows, out), times the scale
    # The (source, scale) pairs that each row currently holds.
    held: list[tuple[tuple[object, float], ...]] = field(default_factory=list)
    rank: int = 0  # The rank for the next forward pass, or 0 if no row has a LoRA for this layer.
    biased: bool = False  # Whether any row has a bias.
    sees_video: bool = True
    # Per-token weights for the next forward pass: row -> (video tokens, ranks).
    shares: dict[int, Tensor] = field(default_factory=dict)


def _compute_dtype(layer: Any, transformer: Any) -> torch.dtype:
    """Return the dtype in which a layer computes, which is never the float8 storage dtype."""
    dtype: torch.dtype = layer.weight.dtype if layer.weight.element_size() > 1 else transformer.dtype
    return dtype


def _is_finite(tensor: Tensor) -> bool:
    """Return whether all values are finite. A finite sum proves that several times faster than `isfinite`."""
    return bool(tensor.sum(dtype=torch.float32).isfinite() or tensor.isfinite().all())


class MixedLora:
    """Gives each row of a transformer's batch its own LoRAs.

    This class is not thread-safe. The transformer must not have PEFT adapters while it is in use.

    Args:
        target_modules: a regular expression that fully matches the names of the linear layers that may be adapted.
        keep_ranks: whether to pad to the highest rank seen so far, so that compiled code sees constant shapes.
        text_layers: a regular expression that matches part of the name of each layer that receives no video tokens.

    Raises:
        AdapterError: `target_modules` matches no linear layer.
    """

    def __init__(
        self, transformer: nn.Module, target_modules: str, *, keep_ranks: bool = False, text_layers: str = "$^"
    ) -> None:
        self._transformer = transformer
        self._sites: dict[str, _Site] = {}
        self._rows = 0  # The batch size of the next forward pass.
        self._shared = False
        self.swaps = 0  # The number of times that a row's LoRAs were replaced.
        self._keep_ranks = keep_ranks
        self._hooks: list[RemovableHandle] = []
        pattern = re.compile(target_modules)
        for name, module in transformer.named_modules():
            if pattern.fullmatch(name) and isinstance(module, nn.Linear):
                weight = module.weight.new_empty(0, dtype=_compute_dtype(module, transformer))
                a = weight.new_zeros((0, 0, module.in_features))
                b = weight.new_zeros((0, 0, module.out_features))
                site = self._sites[name] = _Site(a, b, b.flatten(0, 1), sees_video=not re.search(text_layers, name))
                self._hooks.append(module.register_forward_hook(partial(self._add, site)))
        if not self._sites:
            raise AdapterError(f"no linear layer matches {target_modules}", "correct lora.blocks")
        self._differences = differences.Differences(transformer, compiled=keep_ranks)

    def check(self, lora: LoraWeights) -> None:
        """Raise AdapterError if `lora` adapts a module outside `target_modules`."""
        foreign = sorted(lora.tensors.keys() - self._sites.keys())
        if foreign:
            raise AdapterError(f"{foreign[0]} is not an adaptable layer", "use a LoRA that adapts only linear layers")

    def clear(self) -> None:
        """Overwrite the copies of all LoRAs with zeros. Call `set_rows` before the next forward pass."""
        for site in self._sites.values():
            for buffer in (site.a, site.b, site.bias):
                buffer.zero_()
            site.held = [()] * len(site.held)
        self._differences.set_rows([])

    def remove(self) -> None:
        """Remove the hooks, which restores the base model's behaviour."""
        for hook in self._hooks:
            hook.remove()
        self._differences.remove()

    @torch.no_grad()
    def set_rows(self, rows: Sequence[Sequence[LoraWeights]], shares: Sequence[Tensor | None] = ()) -> None:
        """Set the LoRAs that each row of the batch uses in subsequent forward passes.

        The outputs of a row's LoRAs are summed. A row with an empty list uses the base model.

        Args:
            shares: for each row, a tensor (video tokens, LoRAs) that multiplies each LoRA's scale at each token. The
                multiplier is 1 if a row's entry is None or `shares` is empty. Text tokens and the timestep embedding
                always use 1.

        Raises:
            AdapterError: a LoRA adapts a module outside `target_modules`. The rows are then unchanged.
        """
        for lora in (lora for loras in rows for lora in loras):
            self.check(lora)
        group = token_parallel.group_of(self._transformer)  # The layers see only this rank's tokens.
        row_shares = {row: group.part(share, 0) for row, share in enumerate(shares) if share is not None}
        # If all rows use the same LoRAs, one copy and a plain matrix product are enough.
        self._shared = len({_key(loras) for loras in rows}) == 1 and not row_shares
        self._rows = len(rows)
        needed = rows[:1] if self._shared else rows
        # Cache the expanded shares, because most layers have the same ranks.
        swaps = 0
        expanded_shares = dict[tuple[int, ...], Tensor]()
        for name, site in self._sites.items():
            ranks = [[len(lora.tensors[name][0]) if name in lora.tensors else 0 for lora in loras] for loras in needed]
            site.rank = max([*map(sum, ranks), site.a.shape[1] if self._keep_ranks else 0])
            site.shares = {}
            for row, share in row_shares.items():
                key = (row, *ranks[row])
                if key not in expanded_shares:
                    columns = [share[:, [k]].expand(-1, rank) for k, rank in enumerate(ranks[row])]
                    expanded_shares[key] = torch.cat(columns, 1).to(site.a)
                site.shares[row] = expanded_shares[key]
            site.biased = any(name in lora.biases for loras in needed for lora in loras)
            if site.rank:
                swaps = max(swaps, _fill(site, name, needed))
        self.swaps += swaps
        self._differences.set_rows([[(lora.differences, lora.scale) for lora in loras] for loras in rows])

    def _add(self, site: _Site, module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        """Add each row's LoRA output to a linear layer's output, in place. This is the layer's forward hook.

        The output has shape (batch, tokens, out). For timestep layers it is (batch, out), or (batch * tokens, out) if
        every token has its own timestep.
        """
        rank = site.rank
        x = inputs[0]
        if not rank:
            return output
        if len(x) != self._rows and (x.ndim > 2 or len(x) % self._rows):
            raise ValueError(f"set_rows was called for {self._rows} rows, not {len(x)}")
        if self._shared:
            low = x.flatten(0, -2) @ site.a[0, :rank].T
            output.view(-1, output.shape[-1]).addmm_(low, site.b[0, :rank])
        else:
            low = torch.bmm(x.reshape(self._rows, -1, x.shape[-1]), site.a[: self._rows, :rank].transpose(1, 2))
            if site.sees_video and x.ndim > 2:
                for row, share in site.shares.items():
                    low[row, : len(share), : share.shape[1]] *= share
            output.view(self._rows, -1, output.shape[-1]).baddbmm_(low, site.b[: self._rows, :rank])
        if site.biased:
            bias = site.bias[:1] if self._shared else site.bias[: self._rows]
            output.view(len(bias), -1, output.shape[-1]).add_(bias[:, None])
        return output


def _key(loras: Sequence[LoraWeights]) -> tuple[tuple[object, float], ...]:
    return tuple((lora.source, lora.scale) for lora in loras)


def _fill(site: _Site, name: str, rows: Sequence[Sequence[LoraWeights]]) -> int:
    """Copy each row's LoRAs into a layer's buffers, skipping unchanged rows. Return the number of rows copied."""
    copied = 0
    if len(rows) > len(site.held) or site.rank > site.a.shape[1]:
        size = (max(len(rows), len(site.held)), max(site.rank, site.a.shape[1]))
        with torch.inference_mode(False):  # Otherwise the buffers would be writable only in inference mode.
            site.a = site.a.new_zeros((*size, site.a.shape[2]))
            site.b = site.b.new_zeros((*size, site.b.shape[2]))
            site.bias = site.b.new_zeros((size[0], site.b.shape[2]))
        site.held = [()] * size[0]
    for row, loras in enumerate(rows):
        previous = site.held[row]
        site.held[row] = _key(loras)
        if site.held[row] == previous:
            continue
        copied += 1
        rank = 0
        site.bias[row] = 0
        for lora in loras:
            if name in lora.tensors:
                a, b = lora.tensors[name]
                rank_slice = slice(rank, rank + len(a))
                site.a[row, rank_slice] = a
                torch.mul(b.T, lora.scale, out=site.b[row, rank_slice])
                rank = rank_slice.stop
            if name in lora.biases:
                site.bias[row] += lora.scale * lora.biases[name]
        # Clear both A and B, because zero times a leftover NaN would not be zero.
        site.a[row, rank:] = 0
        site.b[row, rank:] = 0
    return copied
