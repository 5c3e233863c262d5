"""Attached loops in threads, of which one has non-finite updates or corrupt weights."""

import copy
import math
from dataclasses import dataclass

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.attach.guards import misuse
from geartrain.common.errors import RunError
from geartrain.common.torch_compat.introspection import tree_leaves
from tests.elastic.memory import MemoryServer
from tests.elastic.test_node import PATIENCE, in_thread

pytestmark = pytest.mark.extended

STEPS = 10
BATCHES = torch.randn(3, 40, 6, 8, generator=torch.Generator().manual_seed(0))  # by node and step


@pytest.fixture(autouse=True)
def ignore_collectives_of_other_threads(monkeypatch):
    """`attach` counts the collectives of the whole process to find optimizers that communicate."""
    monkeypatch.setattr(misuse, "num_collectives_started", lambda: 0)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8))


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def loss_of(model, batch):
    return (model(batch) - batch.flip(1)).square().mean()


def plain_loop(nodes_by_step):
    model = make_model()
    optimizer = make_optimizer(model)
    for step, nodes in enumerate(nodes_by_step):
        optimizer.zero_grad()
        torch.stack([loss_of(model, BATCHES[node, step]) for node in nodes]).mean().backward()
        optimizer.step()
    return model


@dataclass
class Loop:
    index: int
    model: nn.Module
    optimizer: torch.optim.Optimizer
    step: int = 0
    state: object = None
    has_failed: bool = False


def run_job(strategy, fault, num_nodes=2, steps=STEPS, initial_scale=None):
    """Return the loops and the kinds of the job's events. `fault(loop)` may return a factor for the batch."""
    initial = make_model()

    def train(index, ctx):
        model = copy.deepcopy(initial)
        loop = Loop(index, model, make_optimizer(model))
        scaler = torch.amp.GradScaler("cpu", initial_scale or 1, enabled=bool(index and initial_scale))
        try:
            with gt.attach(model, loop.optimizer, strategy=strategy, ctx=ctx, scaler=scaler) as job:
                for loop.step in job.steps(steps):
                    if ctx.elastic.is_main:  # they start together, but it may go on alone
                        ctx.elastic._session.coordinator._admission.min_nodes = 1
                    batch = BATCHES[index, loop.step] * (fault(loop) or 1)
                    loop.optimizer.zero_grad()
                    scaler.scale(loss_of(model, batch)).backward()
                    scaler.step(loop.optimizer)
                    scaler.update()
                loop.state = [job.state_dict(), model.state_dict(), loop.optimizer.state_dict()]
        except RunError:
            if ctx.elastic.failure is None:
                raise
            loop.has_failed = True
        return loop

    with MemoryServer() as server:
        contexts = [server.create_context(min_nodes=num_nodes) for _ in range(num_nodes)]
        futures = [in_thread(lambda index=index: train(index, contexts[index])) for index in range(num_nodes)]
        loops = [future.result(PATIENCE) for future in futures]
        return loops, [event.kind for event in server.record.events if event.kind not in ("joined", "left")]


def bad_batches(steps, nodes=(1,), factor=math.nan):
    return lambda loop: factor if loop.index in nodes and loop.step in steps else None


def assert_same_weights(loops, model):
    for loop in loops:
        torch.testing.assert_close(list(loop.model.parameters()), list(model.parameters()))


def assert_finite(loops):
    for loop in loops:
        assert all(leaf.isfinite().all() for leaf in tree_leaves(loop.state) if isinstance(leaf, torch.Tensor))


def test_only_the_bad_contributions_are_dropped():
    loops, events = run_job("ddp", bad_batches([2, 3, 5]))
    assert events == ["rejected"] * 3
    assert_same_weights(loops, plain_loop([[0] if step in (2, 3, 5) else [0, 1] for step in range(STEPS)]))
    assert_finite(loops)


CODECS = ["fp16", "bf16", "int8", "int4", "top_k", "random_k", "low_rank", "qsgd", "terngrad", "scaled_sign"]


@pytest.mark.parametrize(
    "strategy",
    [
        *(f"ddp:codec={codec}" for codec in CODECS),
        *(f"diloco:period=3,delay=1,codec={codec}" for codec in CODECS),
        "ddp:codec=int4,delay=1",
        "sign_sgd",
        "ddp:aggregator=median",
        "local_sgd:period=3",
        "local_sgd:period=3,warmup=5",
        "diloco:period=3,delay=3",
        "streaming_diloco:period=4,fragments=2,delay=1",
        "local_sgd:period=4,fragments=4,split_tensors=true,delay=1,codec=int2",
        "sparta",
    ],
)
def test_one_bad_batch_leaves_no_trace(strategy):
    loops, events = run_job(strategy, bad_batches([3]))
    assert events == ["rejected"]
    assert_finite(loops)
    assert_same_weights(loops, loops[0].model)


def test_a_finite_update_that_overflows_in_the_codec_is_rejected():
    loops, events = run_job("ddp:codec=fp16", bad_batches([3], factor=1e8))
    assert events == ["rejected"]
    assert_finite(loops)


def test_a_finite_update_far_above_the_others_and_the_recent_ones_is_dropped():
    def glitch(loop):
        if (loop.index, loop.step) == (1, 3):
            handle = loop.model[0].weight.register_hook(lambda gradient: handle.remove() or 1e6 * gradient)

    loops, events = run_job("ddp", glitch)
    assert events == ["rejected"]
    assert_same_weights(loops, plain_loop([[0] if step == 3 else [0, 1] for step in range(STEPS)]))


@pytest.mark.parametrize("strategy", ["diloco:period=2", "streaming_diloco:period=2,fragments=2,delay=1"])
def test_a_replica_with_a_huge_update_restarts_without_its_momentum(strategy):
    def glitch(loop):
        if (loop.index, loop.step) == (1, 5):
            for state in loop.optimizer.state.values():
                state["momentum_buffer"] *= 1e4

    loops, events = run_job(strategy, glitch)
    assert events == ["rejected"]
    assert all(parameter.abs().max() < 10 for loop in loops for parameter in loop.model.parameters())


def test_a_replica_restarts_after_its_inner_optimizer_has_failed():
    def fault(loop):
        if (loop.index, loop.step) == (1, 3):
            loop.optimizer.state[loop.model[0].weight]["momentum_buffer"][0, 0] = math.inf

    loops, events = run_job("diloco:period=3,delay=2", fault)
    assert events == ["rejected"]
    assert_finite(loops)


@pytest.mark.parametrize(
    ("strategy", "scale"), [("ddp", None), ("ddp", 4), ("ddp:delay=1", None), ("diloco:period=2,delay=1", None)]
)
def test_a_node_that_keeps_failing_is_evicted(strategy, scale):
    loops, events = run_job(strategy, bad_batches(range(2, STEPS)), initial_scale=scale)
    assert events == ["rejected", "rejected", "evicted"]
    assert [loop.has_failed for loop in loops] == [False, True]
    assert_finite(loops)


def test_a_main_node_that_keeps_failing_stops_the_job():
    loops, events = run_job("ddp", bad_batches(range(2, STEPS), nodes=(0,)))
    assert events == ["rejected", "rejected"]
    assert all(loop.has_failed for loop in loops)
    assert_finite(loops)


@pytest.mark.parametrize("strategy", ["ddp", "ddp:delay=1", "diloco:period=2"])
def test_if_all_nodes_fail_they_stop_with_the_last_good_weights(strategy):
    loops, _ = run_job(strategy, bad_batches([4], nodes=(0, 1)))
    assert all(loop.has_failed for loop in loops)
    assert_finite(loops)
    healthy, _ = run_job(strategy, bad_batches([]), steps=4)
    assert_same_weights(loops, healthy[0].model)


@pytest.mark.parametrize("strategy", ["ddp", "ddp:delay=1", "diloco:period=2"])
def test_overflows_of_a_loss_scaler_are_no_failures(strategy):
    loops, events = run_job(strategy, bad_batches(range(6), factor=1e6), initial_scale=2.0**127)
    assert events == []
    assert_finite(loops)


def corrupt_weights(factor):
    def fault(loop):
        if (loop.index, loop.step) == (2, 4):
            loop.model[2].weight.data *= factor

    return fault


def test_drift_is_repaired():
    loops, events = run_job("ddp", corrupt_weights(1.002), num_nodes=3)
    assert events == ["repaired"]
    assert not any(loop.has_failed for loop in loops)
    assert all(torch.equal(loop.model[2].weight, loops[1].model[2].weight) for loop in loops)


def test_corrupt_weights_evict_the_node_before_its_update_counts():
    loops, events = run_job("ddp", corrupt_weights(2), num_nodes=3)
    assert events == ["evicted"]
    assert_same_weights(loops[:2], plain_loop([[0, 1, 2]] * 4 + [[0, 1]] * 6))


def test_the_final_model_is_the_main_nodes_and_no_average():
    def fault(loop):
        if loop.step == STEPS - 1 and loop.index > 0:
            loop.optimizer.param_groups[0]["lr"] = 1.0

    loops, _ = run_job("ddp", fault, num_nodes=3)
    assert_same_weights(loops, plain_loop([[0, 1, 2]] * STEPS))
