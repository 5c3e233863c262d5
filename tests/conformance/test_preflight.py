"""The preflight check warns exactly if a split or a resume changes the result, and never harms the run."""

import mmap
import os
import subprocess
import sys
import time
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.compare.conformance import preflight

pytestmark = pytest.mark.preflight

train = partial(gt.train, strategy="zero1", workers=2, batch=16, steps=4, engine="simulated", cluster="ethernet-10g")
DATA = TensorDataset(*torch.randn(2, 64, 4, generator=torch.Generator().manual_seed(0)))
CLASS_WEIGHTS = torch.tensor([1.0, 5.0, 0.2, 2.0])


def regression(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def contrastive(model, batch):
    return F.cross_entropy(model(batch[0]) @ model(batch[1]).T, torch.arange(len(batch[0])))


def padded(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1].argmax(1), ignore_index=0)


def counted(model, batch):
    return padded(model, batch), batch[1].argmax(1).count_nonzero()


def class_weighted(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1].argmax(1), CLASS_WEIGHTS)


def gradient_penalty(model, batch):
    inputs = batch[0].requires_grad_()
    (gradient,) = torch.autograd.grad(model(inputs).square().sum(), inputs, create_graph=True)
    return gradient.square().mean()


def linear():
    return nn.Linear(4, 4)


def with_batch_norm():
    return nn.Sequential(nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4))


def with_clamped_gradient():
    layer = linear()
    layer.bias.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
    return layer


class RunningSpread(nn.Linear):
    """Keeps a buffer on which no parameter depends, and whose mean over the workers is not that of one worker."""

    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("spread", torch.zeros(4))

    def forward(self, inputs):
        if self.training:
            self.spread.lerp_(inputs.std(0), 0.1)
        return super().forward(inputs)


class Recurrent(nn.GRUCell):
    def __init__(self):
        super().__init__(4, 4)
        self.hidden = torch.zeros(4)

    def forward(self, inputs):
        outputs = super().forward(inputs, self.hidden.expand_as(inputs))
        self.hidden = outputs.detach().mean(0)
        return outputs


class Logging(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.last_mean = 0.0

    def forward(self, inputs):
        self.last_mean = inputs.mean().item()
        return super().forward(inputs)


def make_task(loss=regression, model=linear, **options):
    options = {"coupled_loss": False} | options  # or the split test would correct or refuse the loss
    return gt.Task(
        model=model, train_data=DATA, loss=loss, optimizer=lambda m: torch.optim.SGD(m.parameters(), 0.1), **options
    )


def flat_state(result):
    return parameters_to_vector(result.model.state_dict().values())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("changes", "differs"),
    [
        ({"loss": padded}, True),
        ({"loss": counted}, False),
        ({"loss": contrastive}, True),
        ({"loss": class_weighted}, True),
        ({"loss": gradient_penalty}, False),
        ({"model": with_batch_norm}, True),
        ({"model": with_batch_norm, "sync_batch_norm": True}, False),
        ({"model": with_clamped_gradient}, True),
        ({"model": RunningSpread}, True),
        ({"model": Logging}, False),
    ],
)
def test_warns_exactly_if_two_workers_differ_from_one(changes, differs):
    task = make_task(**changes)
    one = train(task, strategy="single", workers=1)
    two = train(task, strategy="peer_to_peer")  # it splits only the optimizer, and so accepts hooks and penalties
    assert torch.allclose(flat_state(one), flat_state(two), atol=1e-5) != differs
    assert (len(one.notes), len(two.notes), len(two.warnings)) == (0, differs, differs)


@pytest.mark.parametrize(("strategy", "workers"), [("fsdp:num_microbatches=2", 1), ("async_sgd", 2)])
def test_microbatches_and_inexact_strategies_split_a_batch_too(strategy, workers):
    assert len(train(make_task(padded), strategy=strategy, workers=workers).warnings) == 1


@pytest.mark.parametrize(("layer", "num_warnings"), [(RunningSpread, 1), (linear, 0)])
def test_dropout_hides_nothing_that_other_modules_do_in_training(layer, num_warnings):
    result = train(make_task(model=lambda: nn.Sequential(layer(), nn.Dropout())))
    assert len(result.notes) == len(result.warnings) == num_warnings


@pytest.mark.parametrize("is_synced", [False, True])
def test_batch_norm_is_suspected_only_if_it_sees_a_part_of_the_batch(is_synced):
    (warning,) = train(make_task(contrastive, with_batch_norm, sync_batch_norm=is_synced)).warnings
    assert ("sync_batch_norm" in warning) != is_synced


@pytest.mark.parametrize(
    ("strategy", "is_checked"),
    [("ddp", False), ("diloco:period=2", False), ("fsdp", True), ("parameter_server", True)],
)
def test_only_strategies_that_split_the_model_or_the_optimizer_are_checked(strategy, is_checked):
    assert len(train(make_task(padded), strategy=strategy).warnings) == is_checked


def test_a_loss_that_training_weights_correctly_gets_no_warning():
    assert train(make_task(padded, coupled_loss=None)).warnings == ()


def test_a_long_warm_up_hides_nothing():
    schedule = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda step: 1.0 if step >= 3 else 1e-9)
    assert len(train(make_task(padded, lr_scheduler=schedule)).warnings) == 1


@pytest.mark.parametrize(("model", "differs"), [(Recurrent, True), (Logging, False)])
def test_lost_state_is_noted_at_the_start_and_a_warning_after_resuming(model, differs, tmp_path):
    task = make_task(model=model)
    whole = train(task, workers=1)
    started = train(task, workers=1, steps=2, out=tmp_path)
    resumed = train(task, workers=1, out=tmp_path, resume=True)
    assert torch.equal(flat_state(whole), flat_state(resumed)) != differs
    assert (len(started.notes), len(started.warnings), len(resumed.warnings)) == (differs, 0, differs)


def test_resuming_does_not_repeat_what_the_first_step_saved(tmp_path):
    probe = "from geartrain.runtime.launch.landlock import restrict_writes; restrict_writes([])"
    if subprocess.run([sys.executable, "-c", probe], check=False, capture_output=True).returncode:
        pytest.skip("no sandbox works here, so the check can write")

    def save(model, step):
        if step % 4 == 0:
            torch.save(step, tmp_path / "latest.pt")

    for steps in (5, 6):
        train(make_task(after_step=save), steps=steps, workers=1, out=tmp_path / "run", resume=True)
    assert torch.load(tmp_path / "latest.pt") == 4


def spin():
    while True:
        pass


def allocate():
    block = mmap.mmap(-1, 2**27)  # malloc could reuse what earlier tests have freed
    block.write(bytes(2**27))
    time.sleep(1000)


@pytest.mark.parametrize(
    ("fault", "limit", "value"),
    [
        (lambda: 1 / 0, "_MAX_SECONDS", 1000),
        (lambda: os._exit(1), "_MAX_SECONDS", 1000),
        (lambda: time.sleep(1000), "_MAX_SECONDS", 0.2),
        (spin, "_MAX_CPU_SECONDS", 0.1),
        (allocate, "available_memory_bytes", lambda: 2**28),
        (lambda: None, "_MAX_PARAMETERS", 1),
    ],
)
def test_a_check_that_cannot_finish_leaves_a_note_and_the_same_model(fault, limit, value, monkeypatch, capfd):
    monkeypatch.setattr(preflight, "_MAX_SECONDS", 1000)
    monkeypatch.setattr(preflight, limit, value)
    parent = os.getpid()

    def loss(model, batch):
        if os.getpid() != parent:
            print("from the check", flush=True)
            fault()
        return regression(model, batch)

    result = train(make_task(loss))
    assert (len(result.notes), result.warnings) == (1, ())
    assert "from the check" not in capfd.readouterr().out
    torch.testing.assert_close(flat_state(result), flat_state(train(make_task(), workers=1)))


@pytest.mark.extended
def test_a_node_with_a_gpu_runs_the_check_in_a_new_interpreter(monkeypatch):
    monkeypatch.setattr(preflight, "can_use_torch_after_fork", lambda: False)
    monkeypatch.setattr(preflight, "available_memory_bytes", lambda: 2**40)
    monkeypatch.setattr(preflight, "_MAX_CPU_SECONDS", 100)
    assert len(train(make_task(padded)).warnings) == 1
