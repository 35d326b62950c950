"""A step gives the host no needless work, and computes exactly what PEFT's own layers do.

`benchmarks/bench_host_steps.py` times that work.
"""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model
from peft.tuners.lora import Linear
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.bench_host_steps import Trainer, forward_passes
from magicid import recipe
from magicid.training import engine as engine_module
from magicid.training import lora
from magicid.training._adapted_layers import adapted_layers
from magicid.training.engines import create_engine
from tests.tiny_models import DEVICE
from tests.training.tiny_backbone import LORA, trainer_settings

TOKENS = 7
WIDTH = 24


def wan_trainer(precision="bfloat16", alpha=16):
    changes = {"backbone.dtype": precision, "trainer.precision": precision, "lora.alpha": alpha}
    return Trainer(recipe.load("wan-480p-fast", changes), num_layers=1)


def use_pefts_own_code(transformer, monkeypatch):
    for layer in adapted_layers(transformer):
        layer.__class__ = Linear
    monkeypatch.setattr(engine_module, "try_set_active_adapters", lambda layers, names: False)


def layer_engine(device="cpu", **changes):
    """Return an engine for one bfloat16 layer, whose policy and reference both change its output."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH)).bfloat16()
    trainer = trainer_settings(precision="bfloat16", **changes)
    engine = create_engine(model, ["0"], LORA, trainer, kind="torch", device=device)
    policy, reference = ({name: torch.randn(shape) for name, shape in engine.shapes.items()} for _ in range(2))
    engine.reset(policy, learning_rate=0.1, weight_decay=0.0)
    engine.set_reference(reference)
    return engine


class Operators(TorchDispatchMode):
    """Records the operators whose result has a row for each token."""

    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and TOKENS in result.shape:
            self.names.append(operator.overloadpacket.__name__)
        return result


@pytest.mark.gpu
@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_no_pass_copies_an_adapted_layers_input(is_checkpointed):
    engine = layer_engine(DEVICE)
    model = engine.transformer
    run = partial(torch.utils.checkpoint.checkpoint, model, use_reentrant=False) if is_checkpointed else model
    x = torch.randn(1, TOKENS, WIDTH).bfloat16().to(DEVICE).requires_grad_()
    with Operators() as operators:
        with engine.autocast():
            with engine.frozen_adapter(lora.REFERENCE):
                model(x)
            output = run(x)
        output.backward(output.detach())  # Checkpointing repeats the forward pass here, outside of `autocast`.
    assert operators.names.count("mm") >= 6
    assert not {"_to_copy", "clone", "mul"} & set(operators.names)


@pytest.mark.parametrize("stage", ["sft", "hpo", "sampling"])
def test_a_step_does_not_walk_through_the_model(stage, monkeypatch):
    trainer = wan_trainer()
    visits = [0]
    named_modules = nn.Module.named_modules

    def counted(module, *arguments, **options):
        visits[-1] += module is trainer.backbone.transformer
        return named_modules(module, *arguments, **options)

    monkeypatch.setattr(nn.Module, "named_modules", counted)
    run = {
        "sft": trainer.sft,
        "hpo": partial(trainer.hpo, with_pairs=True),
        "sampling": partial(forward_passes, trainer.backbone),
    }[stage]
    run(2, lambda step: visits.append(0))
    assert visits[0] > 0
    assert visits[1] == 0


@pytest.mark.parametrize(("precision", "alpha"), [("bfloat16", 16), ("bfloat16", 5), ("float32", 5)])
def test_the_adapters_have_the_bits_that_pefts_own_layers_give(precision, alpha, monkeypatch):
    def adapters(trainer):
        torch.manual_seed(1)
        stages = [partial(trainer.sft, masked=False), trainer.sft, partial(trainer.hpo, with_pairs=True)]
        states = [stage(2, lambda step: None) for stage in stages]
        assert all(tensor.any() for state in states for tensor in state.values())
        return list(map(lora.state_sha256, states))

    ours = adapters(wan_trainer(precision, alpha))
    plain = wan_trainer(precision, alpha)
    use_pefts_own_code(plain.backbone.transformer, monkeypatch)
    assert ours == adapters(plain)


def test_a_slice_of_a_batch_takes_the_same_products_in_the_policy_and_the_reference():
    """HunyuanVideo slices its text off the tokens. HPO would amplify a difference in rounding into a preference."""
    engine = layer_engine()
    x = torch.randn(2, TOKENS + 3, WIDTH).bfloat16()[:, :TOKENS]
    with engine.autocast(), engine.frozen_adapter(lora.REFERENCE), Operators() as operators:
        engine.transformer[0].base_layer = nn.Identity()
        engine.transformer(x)
    assert "clone" in operators.names
    assert "bmm" not in operators.names


def with_dropout(model):
    with pytest.warns(UserWarning, match="peft_config"):
        inject_adapter_in_model(LoraConfig(target_modules=["0"], lora_dropout=1.0, init_lora_weights=False), model, "x")
    model[0].set_adapter("x")
    model.train()


@pytest.mark.parametrize(
    "change",
    [
        *(partial(lora.activate, adapter=name) for name in ("policy", "reference", "base")),
        lambda model: model[0].enable_adapters(False),
        lambda model: model[0].merge(),
        lambda model: model[0].set_adapter(["policy", "reference"]),
        with_dropout,
    ],
)
def test_the_layers_still_follow_pefts_interface_outside_of_autocast(change):
    ours = layer_engine().transformer
    change(ours)
    plain = copy.deepcopy(ours)
    plain[0].__class__ = Linear
    x = torch.randn(2, TOKENS, WIDTH).bfloat16()
    torch.testing.assert_close(ours(x), plain(x), rtol=0, atol=0)


@pytest.mark.parametrize("name", ["policy", "reference", "base"])
def test_the_engines_switch_equals_activate(name):
    switched = layer_engine()
    activated = layer_engine()
    switched.activate_adapter("reference" if name == "policy" else "policy")
    switched.activate_adapter(name)
    lora.activate(activated.transformer, name)
    x = torch.randn(TOKENS, WIDTH).bfloat16()
    assert torch.equal(switched.transformer(x), activated.transformer(x))
    for engine in (switched, activated):
        trainable = {key for key, parameter in engine.transformer.named_parameters() if parameter.requires_grad}
        assert trainable == {"0.lora_A.policy.weight", "0.lora_B.policy.weight"}


def test_the_next_training_gets_gradients_after_peft_has_frozen_the_policy():
    engine = layer_engine()
    engine.transformer[0].set_adapter("reference")
    engine.reset(None, learning_rate=0.1, weight_decay=0.0)
    engine.backward(engine.transformer(torch.ones(WIDTH).bfloat16()).sum())
    assert engine.step() > 0


def test_the_switch_still_works_if_peft_renames_its_attribute(monkeypatch, caplog):
    monkeypatch.setattr("magicid.utils._private_names._reported", set())
    engine = layer_engine()
    layer = engine.transformer[0]
    layer.renamed = vars(layer).pop("_active_adapter")
    monkeypatch.delattr("peft.tuners.tuners_utils.BaseTunerLayer._active_adapter", raising=False)
    monkeypatch.setattr(Linear, "active_adapter", property(lambda self: self.renamed))
    monkeypatch.setattr(Linear, "set_adapter", lambda self, names: setattr(self, "renamed", names))
    with engine.frozen_adapter(lora.REFERENCE):
        assert layer.active_adapters == ["reference"]
    assert layer.active_adapters == ["policy"]
    assert "each switch of adapter takes longer" in caplog.text
