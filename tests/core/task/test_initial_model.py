"""A user's large model is loaded once, even if it cannot be built on the meta device."""

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.core.task import dry_run
from geartrain.core.task.initial_model import initial_model, keep_initial_model, take_initial_model

INPUTS = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))


class Pretrained:
    """Builds a model whose first layer comes from a file. Like `from_pretrained`, it rejects the meta device."""

    def __init__(self, path, *, is_frozen):
        save_file({"weight": torch.eye(4), "bias": torch.ones(4)}, path)
        self._path = path
        self._is_frozen = is_frozen
        self.num_loads = 0

    def __call__(self):
        if torch.get_default_device().type == "meta":
            raise RuntimeError("no weights on the meta device")
        self.num_loads += 1
        base = nn.Linear(4, 4).requires_grad_(not self._is_frozen)
        base.load_state_dict(load_file(self._path))
        return nn.Sequential(base, nn.BatchNorm1d(4), nn.Linear(4, 4))


def make_task(model):
    return gt.Task(
        model=model,
        train_data=TensorDataset(INPUTS),
        loss=lambda model, batch: mse_loss(model(batch[0]), batch[0].flip(1)),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )


class CountAtFirstStep(gt.Callback):
    def __init__(self, model):
        self._model = model
        self.num_loads = None

    def on_step(self, step):
        self.num_loads = self.num_loads or self._model.num_loads


# A second build shows that the frozen weights can be left out of checkpoints.
@pytest.mark.parametrize(("is_frozen", "num_loads"), [(False, 1), (True, 2)])
def test_the_worker_trains_the_model_that_the_checks_have_loaded(is_frozen, num_loads, monkeypatch, tmp_path):
    monkeypatch.setattr(dry_run, "_MAX_PARAMETERS_FOR_DRY_RUN", 0)
    model = Pretrained(tmp_path / "base.safetensors", is_frozen=is_frozen)
    task = make_task(model)
    counter = CountAtFirstStep(model)
    result = gt.train(task, steps=2, batch=8, seed=3, lr_scale=2.0, out=tmp_path / "run", callbacks=[counter])
    assert counter.num_loads == num_loads

    expected = task.build_model(3)
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.2)
    for _ in range(2):
        optimizer.zero_grad()
        mse_loss(expected(INPUTS), INPUTS.flip(1)).backward()
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict())


class CountsForwards(nn.Sequential):
    def __init__(self, has_closure):
        super().__init__(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.normalize = (lambda inputs: self[1](inputs)) if has_closure else self[1].forward

    def forward(self, inputs):
        return self.normalize(self[0](inputs))


@pytest.mark.parametrize("has_closure", [False, True])
def test_a_small_model_is_built_once_before_its_first_step_unless_a_copy_would_share_it(has_closure):
    devices = []
    before_first_step = []

    class Remember(gt.Callback):
        def on_step(self, step):
            before_first_step[:] = devices

    task = make_task(lambda: devices.append(torch.get_default_device().type) or CountsForwards(has_closure))
    result = gt.train(task, steps=2, batch=8, callbacks=[Remember()])
    assert has_closure or before_first_step == ["meta", "cpu"]
    assert result.model[1].num_batches_tracked == 2  # the dry run has not touched the model that was trained


def test_a_model_is_shared_only_for_the_same_task_and_seed_and_until_it_is_taken():
    task = make_task(lambda: nn.Linear(4, 4))
    with keep_initial_model(1):
        model = initial_model(task, 1)
        assert initial_model(task, 2) is not model
        assert take_initial_model(task.with_lr_scale(2.0), 1) is model
        assert initial_model(task, 1) is not model
        assert initial_model(make_task(lambda: nn.Linear(2, 2)), 1).in_features == 2
    assert initial_model(task, 1) is not initial_model(task, 1)
