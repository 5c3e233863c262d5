"""Tests that simulated ranks compute at the same time, and that the number of cores changes no result."""

import random
import threading
import time
from concurrent.futures import Future
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

from geartrain.common.compute_accounting import run_with_cached_costs
from geartrain.common.errors import RankFailed
from geartrain.core.context import Context
from geartrain.core.task.definition import Task
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.simulated import op_cost_cache
from geartrain.simulator.simulated.compute_pool import ComputePool
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer

CLUSTER = load_cluster("ethernet-10g")
WORKERS = 4


@pytest.fixture(autouse=True)
def started(monkeypatch):
    """Hand even the smallest computation to the pool, and collect the ranks that do so."""
    ranks: list[int] = []
    start = ComputePool.start

    def count(pool, rank, compute):
        ranks.append(rank)
        return start(pool, rank, compute)

    monkeypatch.setattr(op_cost_cache, "_is_worth_another_core", lambda segments: True)
    monkeypatch.setattr(ComputePool, "start", count)
    return ranks


def simulate(main: Any, cores: int, workers: int = WORKERS) -> Any:
    services = main.services(workers) if isinstance(main, Trainer) else ()
    return SimulatedEngine(DEFAULT_COMPUTE, cores=cores).run(main, CLUSTER, workers=workers, services=services)


def make_task(loss: Any, optimizer: Any = torch.optim.AdamW, **options: Any) -> Task:
    return Task(
        model=lambda: nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.Dropout(0.3), nn.Linear(64, 16)),
        train_data=TensorDataset(torch.randn(256, 16, generator=torch.Generator().manual_seed(0))),
        loss=loss,
        optimizer=lambda model: optimizer(model.parameters(), lr=0.01),
        **options,
    )


def make_random_task() -> Task:
    """Return a task that draws from every global generator, and from one that all ranks share."""
    shared = np.random.default_rng(0)

    def loss(model: nn.Module, batch: Any) -> torch.Tensor:
        noise = torch.randn_like(batch[0]) * random.random() + np.random.rand() + shared.random()
        return (model(batch[0] + noise) - batch[0]).square().mean()

    return make_task(loss)


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy", ["ddp:bucket_size=256B", "diloco:period=2", "powersgd", "dpsgd", "adpsgd", "parameter_server"]
)
def test_results_and_times_do_not_depend_on_the_cores(strategy, started):
    one, three = (
        simulate(Trainer(strategy=parse(strategy), task=make_random_task(), steps=5, batch=32), cores)
        for cores in (1, 3)
    )
    assert set(started) >= set(range(WORKERS))
    assert three.results == one.results
    assert three.logs == one.logs


@pytest.mark.parametrize("cores", [1, 2, WORKERS])
def test_as_many_ranks_as_cores_compute_at_once(cores):
    barrier = threading.Barrier(cores, timeout=60)
    computing: list[int] = []
    counts = []

    def main(ctx: Context) -> None:
        def compute() -> None:
            torch.ones(8).sum()
            if is_repetition:
                computing.append(ctx.rank)
                barrier.wait()
                counts.append(len(computing))
                barrier.wait()
                computing.remove(ctx.rank)

        for is_repetition in (False, True):  # noqa: B007
            run_with_cached_costs(compute, "sum")

    simulate(main, cores)
    assert counts == [cores] * WORKERS


@pytest.mark.parametrize("reader", ["message", "collective", "background task"])
def test_computation_appears_finished_to_whatever_reads_its_tensors(reader):
    def main(ctx: Context) -> list[float]:
        seen = []
        large = torch.empty(2**28, device="meta")  # takes longer than a message
        for _ in range(2):
            value = torch.zeros(1)

            def compute(value: torch.Tensor = value) -> None:
                large.neg()
                time.sleep(0.02)
                value.add_(1)

            if reader == "background task":
                wait = ctx.spawn(lambda value=value: seen.append(value.item()), "reader").join
            elif reader == "collective":
                wait = dist.broadcast(value, 0, async_op=True).wait
            else:
                wait = (dist.isend(value, 1) if ctx.rank == 0 else dist.irecv(value, 0)).wait
            if ctx.rank == 0:
                run_with_cached_costs(compute, "add")
            wait()
            seen.append(value.item())
        return seen

    assert simulate(main, 2, workers=2).results == simulate(main, 1, workers=2).results


@pytest.mark.parametrize("memory", ["tensor", "array", "private"])
def test_backward_finishes_before_another_rank_overwrites_its_batch(memory, monkeypatch):
    tensor = torch.empty(64, 16)
    array = np.empty((64, 16), dtype=np.float32)
    overlaps = []

    def collate(samples):
        buffers = {"tensor": tensor, "array": torch.from_numpy(array), "private": torch.empty(64, 16)}
        return [torch.stack([sample[0] for sample in samples], out=buffers[memory][: len(samples)])]

    start = ComputePool.start
    wait_for = ComputePool.wait_for
    pending = {}

    def start_late(pool, rank, compute):
        """The worst case: the computation begins only when something waits for it."""
        overlaps.extend(pending)
        pending[rank] = (compute, Future())
        return pending[rank][1]

    def finish(pool, ranks):
        for rank in pending.keys() & set(ranks):
            compute, future = pending.pop(rank)
            started = start(pool, rank, compute)
            wait_for(pool, [rank])
            future.set_result(started.result())

    task = make_task(lambda model, batch: model(batch[0]).square().mean(), torch.optim.RAdam, collate_fn=collate)
    main = Trainer(strategy=parse("ddp"), task=task, steps=4, batch=32)
    expected = simulate(main, 1)
    monkeypatch.setattr(ComputePool, "start", start_late)
    monkeypatch.setattr(ComputePool, "wait_for", finish)
    actual = simulate(main, 2)
    assert actual.logs == expected.logs
    assert bool(overlaps) == (memory == "private")


def test_backward_stays_serial_if_forward_writes_a_tensor_that_ranks_share(started):
    noise = torch.empty(8, 16)
    task = make_task(lambda model, batch: (model(batch[0]) * noise.normal_()).mean(), torch.optim.RAdam)
    main = Trainer(strategy=parse("ddp"), task=task, steps=4, batch=32)
    simulate(main, 2)
    num_with_shared_noise = len(started)
    started.clear()
    private = make_task(lambda model, batch: (model(batch[0]) * noise.clone().normal_()).mean(), torch.optim.RAdam)
    simulate(Trainer(strategy=parse("ddp"), task=private, steps=4, batch=32), 2)
    assert len(started) - num_with_shared_noise == 3 * WORKERS  # the repeated backward passes


@pytest.mark.parametrize("cores", [1, 2])
def test_error_on_another_core_fails_its_rank_and_leaves_no_thread(cores):
    def main(ctx: Context) -> None:
        for size in (2, 2 + (ctx.rank == 2)):
            run_with_cached_costs(lambda size=size: torch.ones(2).add_(torch.ones(size)), "add")

    with pytest.raises(RankFailed) as failure:
        simulate(main, cores)
    assert failure.value.rank == 2
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("simulated compute")]
