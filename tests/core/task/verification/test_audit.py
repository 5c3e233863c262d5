"""Two computations of one step agree under portable noise, and a planted fault shows."""

import collections
import dataclasses
import warnings
from unittest import mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from geartrain.common.sharing import AuditReport, audit_difference
from geartrain.common.torch_compat import DispatchMode
from geartrain.core.task.verification import noise, recorder
from geartrain.core.task.verification.fields import (
    differing_field,
    repeatable_fields,
    replace_fields,
    summarize_fields,
    unrepeatable_tensors,
)
from geartrain.core.task.verification.noise import PortableNoise
from geartrain.core.task.verification.rehearsal import Conditions, WatchedStep
from geartrain.core.task.verification.spill import SavedTensors
from tests.fake_cuda.processes import with_fake_gpu


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(4, 16), nn.TransformerEncoderLayer(16, 2, 32, dropout=0.4, batch_first=True), nn.Linear(16, 4)
    )


def summarize(model, *, seed=3, scale=1.0, forward=None):
    x = torch.linspace(-1, 1, 8 * 5 * 4).view(8, 5, 4).sin().to(model[0].weight.dtype)
    own_generator = torch.Generator()
    own_generator.seed()
    torch.rand(1, generator=own_generator)  # as in earlier steps
    step = WatchedStep(model, list(model.parameters()), Conditions.PORTABLE, seed=seed)
    noise = torch.randn(x.shape, generator=own_generator, dtype=x.dtype) * np.random.rand() + torch.rand_like(x)
    loss = scale * F.mse_loss((forward or model)(x + noise), noise)
    step.recorder.observe(loss)
    loss.backward()
    return step.end().summary


def difference(other):
    return audit_difference(summarize(make_model()), AuditReport(summary=other))


def test_honest_nodes_agree():
    assert difference(summarize(make_model())) == 0
    assert difference(summarize(make_model().eval())) < 1  # so dropout was off
    assert difference(summarize(make_model().double())) < 1
    assert difference(summarize(make_model().bfloat16())) < 1
    model = make_model()
    assert difference(summarize(model, forward=lambda x: checkpoint(model, x, use_reentrant=False))) < 1


def test_faults_show():
    assert difference(summarize(make_model(), seed=4)) > 1
    assert difference(summarize(make_model(), scale=1.01)) > 1
    assert difference(summarize(make_model().bfloat16(), scale=0.5)) > 1
    assert difference(summarize(make_model(), scale=float("nan"))) > 1
    model = make_model()
    model[1].activation = F.gelu
    assert difference(summarize(model)) > 1


def test_a_loss_after_the_first_update_does_not_count():
    model = nn.Linear(1, 1)
    step = WatchedStep(model, list(model.parameters()), Conditions.PORTABLE, seed=0)
    loss = model(torch.ones(1)).sum()
    step.recorder.observe(loss)
    loss.backward()
    step.recorder.close()
    step.recorder.observe(torch.ones(()))  # such as that of a GAN's generator
    assert step.end().summary.loss == loss.item()


def test_dropout_draws_nothing_on_any_path():
    def after(dropout):
        torch.manual_seed(0)
        with PortableNoise():
            assert torch.equal(dropout(torch.ones(9)), torch.ones(9))
            return torch.rand(3)

    on_cpu = after(lambda x: F.dropout(x, 0.5))
    assert torch.equal(on_cpu, after(lambda x: torch.native_dropout(x, 0.5, True)[0]))  # as on a GPU
    assert torch.equal(on_cpu, after(lambda x: x))


def test_a_generator_that_the_step_seeds_keeps_its_numbers():
    def draw():
        generator = torch.Generator().manual_seed(5)
        return torch.cat([torch.rand(2, generator=generator), torch.randn(2, generator=generator)])

    with PortableNoise():
        drawn = draw()
    assert torch.equal(drawn, draw())


def test_a_mask_of_the_script_stays_random():
    with PortableNoise():
        assert set(torch.empty(100).bernoulli_(0.5).tolist()) == {0, 1}


def test_an_error_in_our_part_of_the_main_nodes_step_only_spoils_the_audit(monkeypatch):
    def fail(*args):
        raise torch.OutOfMemoryError

    monkeypatch.setattr(noise, "_portable_argument", fail)
    monkeypatch.setattr(recorder, "project", fail)
    model = make_model()
    assert summarize(model) is None
    assert all(parameter.grad.any() for parameter in model[0].parameters())


@pytest.mark.extended
def test_a_compiled_model_that_does_not_fit_eagerly_moves_what_it_has_saved_to_the_cpu():
    def work():
        warnings.simplefilter("ignore", DeprecationWarning)  # importing the compiler raises some

        class SmallCard(DispatchMode):
            def __init__(self):
                super().__init__()
                self.limit = torch.cuda.memory_allocated() + 5 * 2**16

            def __torch_dispatch__(self, op, types, args=(), kwargs=None):
                if op is torch.ops.aten.sin.default and torch.cuda.memory_allocated() > self.limit:
                    raise torch.OutOfMemoryError
                return op(*args, **(kwargs or {}))

        def run(model):
            step = WatchedStep(model, list(model.parameters()), Conditions.PORTABLE, seed=0, is_extra=False)
            try:
                values = model(torch.ones(4096, 4, device="cuda"))
                for _ in range(20):
                    values = values.sin()
                values.mean().backward()
            finally:
                summary = step.end().summary
            return summary.projections

        model = nn.Linear(4, 4).cuda()
        expected = run(model)
        # An earlier test may have imported the compiler, and then an eager model spills too.
        without_spilling = mock.patch.object(SavedTensors, "spill", return_value=False)
        with SmallCard(), without_spilling, pytest.raises(torch.OutOfMemoryError):
            run(model)
        with SmallCard():
            return expected, run(torch.compile(model))

    expected, spilled = with_fake_gpu(work)
    np.testing.assert_allclose(spilled, expected, rtol=1e-5)


Pair = collections.namedtuple("Pair", "clean noisy")


@dataclasses.dataclass
class Graph:
    pair: Pair
    extra: dict


def load(label=1):
    noisy = torch.from_numpy(np.random.default_rng().random((2, 3)))
    extra = {"labels": [0, label], "lengths": np.array([2, 3]), "paths": [f"/{np.random.default_rng().random()}"]}
    return [Graph(Pair(torch.ones(2, 3), noisy), extra)]


def test_only_unrepeatable_fields_travel_and_only_repeatable_ones_are_compared():
    main = load()
    expected = repeatable_fields(summarize_fields(main), summarize_fields(load()))
    tensors = unrepeatable_tensors(main, expected)
    assert list(tensors) == ["[0]['pair'][1]"]
    assert differing_field(expected, summarize_fields(load())) is None
    assert differing_field(expected, summarize_fields(load(label=2))) == "[0]['extra']['labels']"
    assert torch.equal(replace_fields(load(), tensors)[0].pair.noisy, main[0].pair.noisy)


@pytest.mark.parametrize(("factor", "differs"), [(1 + 1e-6, False), (1.01, True)])
def test_floats_may_differ_by_rounding(factor, differs):
    values = torch.linspace(0, 1, 50)
    assert (differing_field(summarize_fields(values), summarize_fields(values * factor)) is not None) == differs
