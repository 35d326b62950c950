"""A new LoRA, the accumulation of gradients and the optimizer's step have the values that their definitions give."""

import math

import pytest
import torch
from tiny_training import make_engine, reference_of

from magicid.errors import TrainingError
from magicid.training import lora


def constant_gradients(engine, value):
    return torch.full((sum(map(math.prod, engine.shapes.values())),), value)


def flat(state):
    return torch.cat([tensor.flatten() for tensor in state.values()])


def test_a_new_lora_has_uniform_a_matrices_within_the_bound_of_their_inputs():
    shapes = {"q.lora_A.weight": (300, 25), "conv.lora_A.weight": (300, 4, 3, 3), "q.lora_B.weight": (7, 300)}
    state = lora.initial_state(shapes, 3)
    for name, bound in (("q.lora_A.weight", 1 / 5), ("conv.lora_A.weight", 1 / 6)):
        quantiles = state[name].quantile(torch.linspace(0, 1, 5))
        assert (quantiles / bound).tolist() == pytest.approx([-1, -0.5, 0, 0.5, 1], abs=0.04)
    assert not state["q.lora_B.weight"].any()


def test_gradients_are_added_with_their_weights():
    engine, _, _ = make_engine()
    assert engine.mean_gradient().tolist() == [0]
    engine.accumulate(constant_gradients(engine, 0.7), 3)
    engine.accumulate(constant_gradients(engine, -0.4), 0.5)
    engine.accumulate(constant_gradients(engine, 0.25))
    engine.backward(sum(parameter.sum() for parameter in lora.parameters(engine.transformer, lora.POLICY).values()))
    assert engine.mean_gradient().unique().tolist() == pytest.approx([2.1 - 0.2 + 0.25 + 1])


@pytest.mark.parametrize(("options", "max_norm"), [({}, 1), ({"max_grad_norm": 2.5}, 2.5)])
def test_steps_follow_adamw_with_clipping_and_a_rate_for_each_step(options, max_norm):
    engine, _, _ = make_engine()
    start = reference_of(engine)
    engine.reset(start, learning_rate=0.03, weight_decay=0.4, **options)
    expected = flat(start).double()
    mean = square = 0
    for number, (gradient, rates) in enumerate([(0.6, []), (-3e-3, [0.25]), (2e-2, [0.7])], start=1):
        engine.accumulate(constant_gradients(engine, gradient))
        norm = abs(gradient) * math.sqrt(len(expected))
        assert engine.step(*rates) == pytest.approx(norm, rel=1e-4)
        gradient *= min(1, max_norm / norm)
        mean = 0.9 * mean + 0.1 * gradient
        square = 0.999 * square + 0.001 * gradient**2
        update = mean / (1 - 0.9**number) / (math.sqrt(square / (1 - 0.999**number)) + 1e-8)
        expected -= 0.03 * math.prod(rates) * (0.4 * expected + update)
    torch.testing.assert_close(flat(engine.lora_state()), expected.float(), atol=1e-5, rtol=0)
    adam = engine.adam_state()
    assert (adam.step, flat(adam.exp_avg)[0], flat(adam.exp_avg_sq)[0]) == pytest.approx((3, mean, square), rel=1e-3)


def test_a_zero_gradient_is_an_error_after_an_earlier_step_but_a_zero_weight_is_not():
    engine, _, _ = make_engine()
    engine.accumulate(constant_gradients(engine, 0.5), weight=0)
    engine.accumulate(constant_gradients(engine, 0.0))
    assert engine.step() == 0
    engine.accumulate(constant_gradients(engine, 0.0))
    with pytest.raises(TrainingError, match="no gradient reached"):
        engine.step()


def test_a_reset_without_weights_or_a_seed_draws_with_the_seed_zero():
    engine, _, _ = make_engine()
    engine.reset(None, learning_rate=0, weight_decay=0)
    assert torch.equal(flat(engine.lora_state()), flat(lora.initial_state(engine.shapes, 0)))


def test_the_error_for_another_lora_names_a_tensor_and_counts_the_others():
    engine, _, _ = make_engine()
    names = list(engine.shapes)
    state = {name: tensor for name, tensor in reference_of(engine).items() if name not in names[2:8]}
    with pytest.raises(TrainingError) as raised:
        engine.set_reference(state)
    assert raised.value.problem.endswith(f": {names[2]} and 5 more differ")


def test_a_gradient_that_is_added_after_the_reading_still_counts():
    engine, _, _ = make_engine()
    engine.accumulate(constant_gradients(engine, 0.0))
    assert not engine.read_step(torch.zeros(1)).has_gradient
    engine.accumulate(gradients := constant_gradients(engine, 0.5))
    assert engine.step() == pytest.approx(float(gradients.norm()), rel=1e-4)
