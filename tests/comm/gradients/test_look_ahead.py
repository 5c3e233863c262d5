"""`ddp:delay=1` in `gt.train`, against a plain loop of its rule."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.core.optim.provisional_step import earlier_options, group_options, step_provisionally
from geartrain.core.strategy import check_supports_sharded_replicas
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.strategies import parse
from tests.comm.gradients import plain_look_ahead as plain
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import plain_loop, resume, train
from tests.strategies.local.test_local_updates import SomeUnused
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload

INPUTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
DATA = TensorDataset(INPUTS, INPUTS.roll(1, 1).sin())


def build_model():
    return nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 4)).double()


def mean_loss(model, batch):
    dtype = model[0].weight.dtype
    return nn.functional.mse_loss(model(batch[0].to(dtype)), batch[1].to(dtype))


def build_optimizer(model):
    return torch.optim.AdamW(model.parameters(), lr=0.05)


def build_scheduler(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def clamp(model, step):
    model[3].weight.clamp_(-0.3, 0.3)


def make_task(**options):
    parts = {"model": build_model, "loss": mean_loss, "optimizer": build_optimizer, "lr_scheduler": build_scheduler}
    return gt.Task(train_data=DATA, eval_data=DATA, **(parts | options))


def plain_weights(task, steps, *, workers=3, batch=14, seed=0, loss=mean_loss, **options):
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    loaders = [task.batches(rank, workers, batch, seed) for rank in range(workers)]
    batches = [[loader.take() for loader in loaders] for _ in range(steps)]

    def clip(model):
        if task.max_grad_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), task.max_grad_norm)

    schedulers = [task.build_scheduler(optimizer)]
    shares = [[(batch.weight, batch.data) for batch in step] for step in batches]
    options = {"loss": loss, "clip": clip, "after_step": task.after_step, **options}
    return plain.train(model, [optimizer], schedulers, shares, **options)[-1]


def trained_weights(task, steps, **options):
    job = {"engine": "simulated", "cluster": "ethernet-10g", "workers": 3, "batch": 14, "progress": False}
    result = gt.train(task, strategy="ddp:delay=1,bucket_size=64B", steps=steps, **job, **options)
    return [parameter.detach() for parameter in result.model.parameters()]


@pytest.mark.extended
def test_it_equals_the_plain_rule_across_evaluations_checkpoints_and_a_resume(tmp_path):
    task = make_task(max_grad_norm=0.3, after_step=clamp)
    options = {"out": tmp_path, "checkpoint_every": 4, "evaluate_every": 3}
    torch.testing.assert_close(trained_weights(task, 5, **options), plain_weights(task, 5, pauses=(2, 3)))
    resumed = trained_weights(task, 11, resume=True, **options)
    torch.testing.assert_close(resumed, plain_weights(task, 11, pauses=(2, 3, 4, 5, 7, 8)))


@pytest.mark.parametrize("saved_step", [1, 3])
def test_a_state_with_a_mean_in_flight_resumes_exactly(saved_step):
    task = make_task(max_grad_norm=0.3)
    strategy = parse("ddp:delay=1,bucket_size=64B")
    saved = train(SIMULATED, strategy, task, 2, steps=saved_step)
    for result in resume(SIMULATED, strategy, task, 2, steps=5 - saved_step, saved=saved):
        torch.testing.assert_close(result["weights"], plain_weights(task, 5, workers=2, batch=8, seed=3))


@pytest.mark.parametrize("saved_step", [2, 5])
def test_the_steps_before_delay_after_wait_for_their_own_means_also_after_a_resume(saved_step):
    task = make_task(max_grad_norm=0.3)
    strategy = parse("ddp:delay=1,delay_after=3")
    saved = train(SIMULATED, strategy, task, 2, steps=saved_step)
    expected = plain_weights(task, 7, workers=2, batch=8, seed=3, pauses=(0, 1, 2))
    for result in resume(SIMULATED, strategy, task, 2, steps=7 - saved_step, saved=saved):
        torch.testing.assert_close(result["weights"], expected)


def test_adaptive_bits_resume_exactly():
    task = make_task()
    strategy = parse("ddp:delay=1,codec=int4,adaptive_bits=true,bucket_size=64B")
    [whole, _] = train(SIMULATED, strategy, task, 2, steps=10)
    saved = train(SIMULATED, strategy, task, 2, steps=3)
    for result in resume(SIMULATED, strategy, task, 2, steps=7, saved=saved):
        assert all(map(torch.equal, result["weights"], whole["weights"]))


def test_bfloat16_weights_are_restored_exactly():
    task = make_task(model=lambda: build_model().bfloat16())
    for result in train(SIMULATED, parse("ddp:delay=1"), task, 2, steps=5):
        assert all(map(torch.equal, result["weights"], plain_weights(task, 5, workers=2, batch=8, seed=3)))


def test_a_float16_overflow_skips_the_update_of_its_own_step():
    def build_float_model():
        return nn.Sequential(nn.Linear(4, 4))

    def loss_with_overflow(model, batch):
        """The first loss scale overflows float16 with this gradient, and half of it does not."""
        return 1.5 * model(batch[0].float().clamp(-1, 1))[0, 0].float()

    task = make_task(
        model=build_float_model,
        loss=loss_with_overflow,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
        autocast=torch.float16,
    )
    for result in train(SIMULATED, parse("ddp:delay=1"), task, 2, steps=4):
        moved = task.build_model(0)[0].bias[0].item() - result["weights"][1][0].item()
        assert moved == pytest.approx(1.5 * 0.1 * (0.8 + 0.8**2 + 0.8**3), rel=1e-3)


def test_parameters_that_no_worker_used_are_not_updated():
    class Idle(nn.Sequential):
        def __init__(self):
            super().__init__(*build_model())
            self.idle = nn.Parameter(torch.ones(2, dtype=torch.float64))

    for result in train(SIMULATED, parse("ddp:delay=1"), make_task(model=Idle), 2):
        assert torch.equal(result["weights"][0], torch.ones(2, dtype=torch.float64))


@pytest.mark.parametrize("text", ["ddp:delay=1", "ddp:delay=1,codec=int4,num_microbatches=2"])
def test_replicas_stay_equal_if_workers_use_different_parameters(text):
    first, second = train(SIMULATED, parse(text), SomeUnused(awkward=True), 2)
    assert all(map(torch.equal, first["weights"], second["weights"]))


def test_one_worker_trains_exactly():
    task = make_task(lr_scheduler=None)
    [result] = train(SIMULATED, parse("ddp:delay=1"), task, 1)
    torch.testing.assert_close(result["weights"], plain_loop(task, steps=4, batch=8))


@pytest.mark.parametrize("ratio", [0.25, 0.9, 3.0])
def test_the_link_is_hidden_behind_a_step_as_the_cost_model_predicts(ratio):
    place = cluster(ratio)
    seconds = round_time("ddp:delay=1", place)
    assert seconds == pytest.approx(max(1.0, ratio) * local_step_time(place), rel=5e-3)
    cost = CostModel.of(parse("ddp:delay=1")).step_cost(workload(), Placement(place, 4), BATCH)
    assert cost.step_time == pytest.approx(seconds, rel=1e-3)


def test_sharded_replicas_refuse_it_and_elastic_jobs_refuse_stale_gradients():
    strategy = parse("ddp:delay=1")
    assert not parse("pipe_sgd").supports_elastic
    with pytest.raises(StrategyError, match="shards"):
        check_supports_sharded_replicas(strategy)
    with pytest.raises(StrategyError, match="float16"):
        replace(strategy, aggregator="median").check_task(make_task(autocast=torch.float16), 2)


class Wrapper(torch.optim.Optimizer):
    """Keeps state in an attribute, in its groups and in an inner optimizer."""

    def __init__(self, parameters):
        self.inner = torch.optim.Adam(parameters, lr=0.1)
        super().__init__(self.inner.param_groups, {"count": 0})
        self.norms = []

    def step(self, closure=None):
        group = self.param_groups[0]
        group["count"] += 1
        self.norms.append(group["params"][0].grad.norm())
        self.inner.step()


def test_a_provisional_step_leaves_no_trace_in_the_optimizer():
    model = nn.Linear(2, 1, bias=False)
    optimizer = Wrapper(model.parameters())
    calls = []
    optimizer.inner.register_step_post_hook(lambda *args: calls.append(None))
    model.weight.grad = torch.ones(1, 2)
    optimizer.step()
    before = model.weight.detach().clone()
    step_provisionally(optimizer, model, {model.weight})
    torch.testing.assert_close(model.weight.detach(), before - 0.1)
    steps = int(optimizer.inner.state[model.weight]["step"])
    assert (optimizer.param_groups[0]["count"], len(optimizer.norms), steps, len(calls)) == (1, 1, 1, 1)


def test_earlier_options_undo_a_schedule_but_not_the_optimizers_own_counts():
    model = nn.Linear(2, 1, bias=False)
    model.weight.grad = torch.ones(1, 2)
    optimizer = Wrapper(model.parameters())
    [group] = optimizer.param_groups
    options = group_options(optimizer)
    group.update(lr=0.5, betas=(0.5, 0.5))
    with earlier_options(optimizer, options):
        assert (group["lr"], group["betas"]) == (0.1, (0.9, 0.999))
        optimizer.step()
    assert (group["lr"], group["betas"], group["count"]) == (0.5, (0.5, 0.5), 1)
