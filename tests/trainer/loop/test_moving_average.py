"""Tests of the moving average of the weights, against PyTorch's `AveragedModel`."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from geartrain.common.errors import StrategyError
from geartrain.core.worker import Worker
from geartrain.trainer.loop.moving_average import MovingAverage
from tests.core.task.parts import make_task


class Model(nn.BatchNorm1d):
    def __init__(self):
        super().__init__(1)
        self.bias.requires_grad_(False)
        self.tied = self.bias
        self.register_buffer("mask", torch.ones(1))
        self.register_buffer("same_mask", self.mask)

    def get_extra_state(self):
        return torch.ones(1)

    def set_extra_state(self, state):
        pass


class DeferringWorker(Worker):
    """Sets all weights and buffers to `pending` when its updates are applied."""

    step = state_dict = load_state_dict = None
    pending = 0

    def __init__(self):
        self.model = Model()

    def apply_pending_updates(self):
        for value in self.model.state_dict().values():
            value.fill_(self.pending)


def build(decay=0.75, kind=DeferringWorker):
    worker = kind()
    ctx = SimpleNamespace(seed=0, device=torch.device("cpu"))
    return MovingAverage(ctx, SimpleNamespace(name="test"), make_task(model=Model, ema_decay=decay), worker), worker


def update(average, worker, *values):
    for value in values:
        worker.pending = value
        average.update()


def evaluated(average):
    with average.evaluation_model() as model:
        return model


def test_trained_weights_and_running_statistics_follow_averaged_model():
    average, worker = build()
    assert evaluated(average) is worker.model
    assert average.state_dict() == {}
    reference = AveragedModel(worker.model, multi_avg_fn=get_ema_multi_avg_fn(0.75), use_buffers=True)
    for value in (8, 4, 16):
        update(average, worker, value)
        reference.update_parameters(worker.model)
        model = evaluated(average)
        assert model.weight == reference.module.weight
        assert model.running_var == reference.module.running_var
        assert model.bias == model.mask == model.num_batches_tracked == worker.model.weight == value
    assert average.state_dict() == {"ema": {"weight": 9.25, "running_mean": 9.25, "running_var": 9.25}}


@pytest.mark.parametrize(("dtype", "kept_as"), [(torch.bfloat16, torch.float32), (torch.float64, torch.float64)])
def test_average_has_at_least_32_bits(dtype, kept_as):
    average, worker = build(1 - 2**-12)
    worker.model.to(dtype)
    update(average, worker, 1, 2)
    assert worker.averaged_weights["weight"].dtype == kept_as
    assert worker.averaged_weights["weight"].item() == 1 + 2**-12
    assert evaluated(average).weight.dtype == dtype


def test_resumed_average_continues():
    saved, worker = build()
    update(saved, worker, 8)
    average, worker = build()
    average.load(saved.state_dict()["ema"])
    update(average, worker, 4)
    assert evaluated(average).weight == 7


def test_nothing_is_kept_or_loaded_without_a_decay():
    average, worker = build(None)
    average.load({"weight": torch.zeros(1)})
    update(average, worker, 8)
    assert average.state_dict() == {}
    assert average.warnings(1) == []
    assert evaluated(average) is worker.model
    assert worker.model.weight == 1


@pytest.mark.parametrize("method", ["gather_full_model", "prepare_evaluation"])
def test_worker_that_assembles_its_model_must_evaluate_the_average_itself(method):
    kind = type("Assembling", (DeferringWorker,), {method: lambda self: None})
    build(None, kind)
    with pytest.raises(StrategyError):
        build(0.75, kind)
    kind.evaluates_averaged_weights = True
    average, worker = build(0.75, kind)
    update(average, worker, 8, 4)
    assert evaluated(average) is worker.model
    assert worker.averaged_weights["weight"] == 7


@pytest.mark.parametrize(("decay", "steps", "num_warnings"), [(0.9, 6, 1), (0.9, 7, 0), (0.5, 1, 1)])
def test_warning_appears_while_the_first_weights_make_up_half_of_the_average(decay, steps, num_warnings):
    assert len(build(decay)[0].warnings(steps)) == num_warnings
