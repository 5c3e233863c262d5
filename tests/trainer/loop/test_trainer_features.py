"""What the trainer gives every strategy: collectives in the loss, accumulation, plateau schedules, a moving average."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.optim import swa_utils
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import GeartrainError
from geartrain.core.options.fields import AccumulationOptions
from geartrain.strategies.registry import general_strategies

DATA = torch.randn(2, 8, 8, generator=torch.Generator().manual_seed(1))
STEPS = 6
PLATEAU = partial(torch.optim.lr_scheduler.ReduceLROnPlateau, factor=0.5, patience=1, threshold=0.5)
EMA = swa_utils.get_ema_multi_avg_fn(0.7)
assert_close = partial(torch.testing.assert_close, rtol=1e-4, atol=1e-5)


def build(linear=nn.Linear):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(linear(8, 8), nn.Tanh(), linear(8, 8)) for _ in range(2)))


def squared_error(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.3)


def make_task(**arguments):
    data = TensorDataset(*DATA)
    defaults = {"model": build, "loss": squared_error, "optimizer": sgd, "train_data": data, "eval_data": data}
    return gt.Task(shuffle=False, **(defaults | arguments))


def train(task, strategy, **options):
    defaults = {"workers": 2, "batch": 8, "steps": STEPS, "engine": "simulated", "cluster": "ethernet-10g"}
    return gt.train(task, strategy=strategy, **(defaults | options))


def plain_loop(loss=squared_error, *, plateau=False):
    """Return the trained model and its moving average, whose loss the schedule follows."""
    model = build()
    optimizer = sgd(model)
    scheduler = PLATEAU(optimizer)
    average = swa_utils.AveragedModel(model, multi_avg_fn=EMA)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(model, DATA).backward()
        optimizer.step()
        average.update_parameters(model)
        if plateau:
            scheduler.step(loss(average, DATA).item())
    return model, average.module


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


class Gather(torch.autograd.Function):
    """The differentiable all-gather of many contrastive recipes. It does not ask whether there is a process group."""

    @staticmethod
    def forward(ctx, rows):
        parts = [torch.empty_like(rows) for _ in range(dist.get_world_size())]
        dist.all_gather(parts, rows)
        return torch.cat(parts)

    @staticmethod
    def backward(ctx, gradient):
        gradient = gradient.clone()
        dist.all_reduce(gradient)
        return gradient.chunk(dist.get_world_size())[dist.get_rank()]


def contrastive(gather, model, batch):
    logits = gather(model(batch[0])) @ gather(batch[1]).T
    return nn.functional.cross_entropy(logits, torch.arange(len(logits), device=logits.device))


@pytest.mark.filterwarnings("ignore:torch.distributed.nn.functional")
@pytest.mark.parametrize("gather", [Gather.apply, slow(lambda rows: torch.cat(dist.nn.all_gather(rows)))])
@pytest.mark.parametrize(
    ("strategy", "workers"),
    [
        ("ddp", 2),
        pytest.param("parallel:pp=2,num_microbatches=1", 4, marks=pytest.mark.extended),
        slow("single", 1),
        slow("fsdp", 2),
        slow("tensor_parallel", 2),
        slow("parallel:tp=2,dp_shard=2", 4),
        slow("parameter_server", 2),
        slow("bytescheduler", 2),
    ],
)
def test_collectives_in_the_loss_reach_the_other_shards_of_the_batch(strategy, workers, gather):
    result = train(make_task(loss=partial(contrastive, gather)), strategy, workers=workers, evaluate_every=4)

    plain_loss = partial(contrastive, torch.clone)
    expected, _ = plain_loop(plain_loss)
    assert_close(result.model.state_dict(), expected.state_dict())
    assert_close(result.quality.metrics["loss"], plain_loss(expected, DATA).item())


def test_model_is_saved_if_the_final_evaluation_fails(tmp_path):
    def metrics(model, batch):
        return {"ratio": 1 / (len(batch[0]) - 3)}  # the second batch has three samples

    with pytest.raises(GeartrainError, match="ZeroDivisionError"):
        train(make_task(metrics=metrics, eval_batch_size=5), "ddp", out=tmp_path)
    assert_close(load_file(tmp_path / "model" / "model.safetensors"), plain_loop()[0].state_dict())


def accumulating_strategies():
    for name, entry in general_strategies().items():
        if issubclass(entry.kind, AccumulationOptions) and name != "inter_op":  # it cannot replay `counted_loss`
            yield name if name in ("diloco", "parameter_server") else slow(name)


@pytest.mark.parametrize("name", list(accumulating_strategies()))
def test_accumulation_shrinks_the_passes_and_keeps_the_result(name):
    sizes = []

    def counted_loss(model, batch):
        if model.training:
            sizes.append(len(batch[0]))
        mask = batch[1] > 0
        return ((model(batch[0]) - batch[1]).square() * mask).sum() / mask.sum(), mask.sum()

    task = make_task(loss=counted_loss)
    workers = 1 if name == "single" else 2
    whole = train(task, name, workers=workers)
    whole_size = sizes[-1]
    parts = train(task, f"{name}:num_microbatches=2", workers=workers)

    assert sizes[-1] == whole_size / 2
    if name != "kaldi_ng_sgd":  # it preconditions each pass by itself
        assert_close(parts.model.state_dict(), whole.model.state_dict())


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param("fsdp", "pipeline", marks=pytest.mark.extended),
        slow("pipeline", "ddp"),
        slow("ddp", "tensor_parallel"),
        slow("zero1", "fsdp:cpu_offload=true"),
        *(slow(name, name) for name in ("gear:speeds=1-1", "parameter_server", "dear", "spp", "peer_to_peer")),
    ],
)
def test_average_and_plateau_schedule_resume_as_a_plain_loop(first, second, tmp_path):
    task = make_task(ema_decay=0.7, lr_scheduler=PLATEAU)
    options = {"out": tmp_path, "checkpoint_every": 4, "evaluate_every": 1, "keep_best": "loss"}
    train(task, first, steps=4, **options)
    result = train(task, second, resume=True, **options)

    _, expected = plain_loop(plateau=True)
    assert_close(result.model.state_dict(), expected.state_dict())
    assert_close(result.best_model.state_dict(), expected.state_dict())
    assert_close(result.quality.metrics["loss"], squared_error(expected, DATA).item())


def test_plateau_schedule_follows_the_training_set_once_per_epoch_by_default():
    result = train(make_task(ema_decay=0.7, lr_scheduler=PLATEAU, eval_data=None), "ddp")
    assert_close(result.model.state_dict(), plain_loop(plateau=True)[1].state_dict())


def test_plateau_schedule_maximizes_the_first_metric_that_should_rise():
    def metrics(model, batch):
        return {"error": 1.0, "score": -squared_error(model, batch)}

    scheduler = partial(PLATEAU, mode="max", threshold=0)
    result = train(make_task(lr_scheduler=scheduler, metrics=metrics), "ddp")
    assert_close(result.model.state_dict(), plain_loop()[0].state_dict())  # the score rises, so the rate stays


@pytest.mark.slow
def test_average_resumes_exactly_while_replicas_differ(tmp_path):
    task = make_task(ema_decay=0.7, lr_scheduler=PLATEAU)
    train(task, "diloco:period=3", steps=4, out=tmp_path, checkpoint_every=4)
    resumed = train(task, "diloco:period=3", out=tmp_path, checkpoint_every=4, resume=True)
    assert_close(resumed.model.state_dict(), train(task, "diloco:period=3").model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("strategy", [pytest.param("pipeline", marks=pytest.mark.extended), slow("gear:speeds=1-1")])
def test_after_step_anneals_the_loss_of_a_pipeline(strategy):
    task = make_task(
        loss=lambda model, batch: squared_error(model, batch) * getattr(model, "scale", 1.0),
        after_step=lambda model, step: setattr(model, "scale", 0.5**step),
    )
    assert_close(train(task, strategy).model.state_dict(), train(task, "ddp").model.state_dict())


class ModelWithAverage(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8))
        self.average = swa_utils.AveragedModel(self.net, multi_avg_fn=EMA, use_buffers=True).requires_grad_(False)

    def forward(self, inputs):
        return self.net(inputs)


@pytest.mark.extended
def test_after_step_may_mix_shards_and_buffers_in_a_foreach_operator():
    task = make_task(model=ModelWithAverage, after_step=lambda model, step: model.average.update_parameters(model.net))
    assert_close(train(task, "fsdp").model.state_dict(), train(task, "ddp").model.state_dict())


@pytest.mark.extended
def test_pipeline_leaves_two_samples_for_batch_norm():
    task = make_task(model=lambda: build().append(nn.BatchNorm1d(8)))
    expected = train(task, "single:num_microbatches=4", workers=1, steps=1)
    assert_close(train(task, "pipeline", steps=1).model.state_dict(), expected.model.state_dict())


def test_recorded_step_refuses_collectives():
    with pytest.raises(GeartrainError, match="communicates"):
        train(make_task(loss=partial(contrastive, Gather.apply)), "inter_op")


class ClippedLinear(nn.Linear):
    def forward(self, inputs):
        self.weight.data = self.weight.data.clamp(-0.36, 0.36)  # no weight is outside at the start
        return super().forward(inputs)


def test_tensor_parallelism_does_not_drop_the_forward_of_a_subclass():
    with pytest.raises(GeartrainError, match="ClippedLinear"):
        train(make_task(model=partial(build, ClippedLinear)), "tensor_parallel")
