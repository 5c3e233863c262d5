"""Tests the simulated context: groups, services, background tasks, queues and deadlines."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist

from geartrain.comm.collectives.p2p import post_send
from geartrain.common.errors import DeadlockError, RankFailed, RunError
from geartrain.core.context import Context
from geartrain.core.services import ServicePlacement
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine

CLUSTER = load_cluster("ethernet-10g")
LATENCY = 50e-6
BANDWIDTH = 10e9 / 8


def simulated(main: Any, workers: int = 2, **options: Any) -> RunRecord:
    return SimulatedEngine().run(main, CLUSTER, workers=workers, **options)


def test_ranks_roles_and_groups():
    def main(ctx: Context) -> Any:
        pair = ctx.group([0, 2])
        x = torch.tensor([float(ctx.rank)])
        if pair is not None:
            dist.all_reduce(x, group=pair)
        everyone = torch.ones(1)
        dist.all_reduce(everyone, group=ctx.everyone)
        return ctx.rank, ctx.world_size, ctx.num_workers, ctx.role, pair is None, x.item(), everyone.item()

    assert simulated(main, 3).results == [
        (0, 3, 3, "worker", False, 2.0, 3.0),
        (1, 3, 3, "worker", True, 1.0, 3.0),
        (2, 3, 3, "worker", False, 2.0, 3.0),
    ]


def test_services_are_outside_the_default_world():
    def main(ctx: Context) -> Any:
        x = torch.ones(1)
        if ctx.role == "worker":
            dist.all_reduce(x)  # the default world: workers alone
            dist.send(x, group=ctx.everyone, group_dst=2)
            return x.item(), dist.get_world_size(), ctx.workers.size()
        got = [ctx.recv_any(x, ctx.everyone) for _ in range(2)]
        return sorted(got), x.item(), dist.is_initialized(), ctx.everyone.size()

    record = simulated(main, 2, services=[ServicePlacement("server")])
    assert record.results == [(2.0, 2, 2), (2.0, 2, 2), ([0, 1], 2.0, False, 3)]
    assert [log.role for log in record.logs] == ["worker", "worker", "server"]


def test_message_time_is_size_over_bandwidth_plus_latency():
    def main(ctx: Context) -> float:
        x = torch.zeros(1_000_000)
        if ctx.rank == 0:
            dist.send(x, group=ctx.workers, group_dst=1)
        else:
            dist.recv(x, group=ctx.workers, group_src=0)
        return ctx.clock.now()

    sent, received = simulated(main).results
    assert sent == pytest.approx(4e6 / BANDWIDTH, rel=1e-9)
    assert received == pytest.approx(4e6 / BANDWIDTH + LATENCY, rel=1e-9)


def test_queue_is_fifo_and_timeout_drops_nothing():
    def main(ctx: Context) -> Any:
        queue = ctx.queue()

        def fills() -> None:
            ctx.clock.sleep(2.0)
            queue.put("first")
            queue.put("second")

        ctx.spawn(fills, "fills")
        with pytest.raises(TimeoutError):
            queue.get(deadline=1.0)
        at = ctx.clock.now()
        ready = queue.ready()
        first = queue.get(deadline=5.0)
        return at, ready, first, ctx.clock.now(), queue.ready(), queue.get(), queue.ready()

    assert simulated(main, 1).results == [(1.0, False, "first", 2.0, True, "second", False)]


def test_random_streams_belong_to_rank_and_purpose_and_seed():
    def main(ctx: Context) -> Any:
        same = ctx.rng("a") is ctx.rng("a")
        return same, *(torch.rand(1, generator=ctx.rng(purpose)).item() for purpose in ("a", "b", "a"))

    first = simulated(main, seed=1)
    again = simulated(main, seed=1)
    other = simulated(main, seed=2)
    assert first.results == again.results
    drawn = [value for record in (first, other) for result in record.results for value in result[1:]]
    assert len(set(drawn)) == len(drawn) and all(result[0] for result in first.results)


def test_background_tasks_communicate_concurrently_on_own_groups():
    def main(ctx: Context) -> Any:
        group = ctx.group([0, 1])
        total = torch.zeros(1)

        def averages() -> None:
            for _ in range(3):
                x = torch.tensor([float(ctx.rank + 1)])
                dist.all_reduce(x, group=group)
                total.add_(x)

        task = ctx.spawn(averages, "averages")
        x = torch.ones(1)
        dist.all_reduce(x)
        task.join()
        return x.item(), total.item()

    assert simulated(main).results == [(2.0, 9.0), (2.0, 9.0)]


def test_steps_spans_and_counts_reach_the_record():
    def main(ctx: Context) -> None:
        for step in range(2):
            ctx.mark_step(step, "begin")
            with ctx.trace.span("nap"):
                ctx.clock.sleep(1.0)
            ctx.trace.count("bytes saved", 5)
            ctx.mark_step(step, "end", loss=0.5 * step)

    (log,) = simulated(main, 1).logs
    assert [(mark.step, mark.begin, mark.end, mark.values) for mark in log.steps] == [
        (0, 0.0, 1.0, {"loss": 0.0}),
        (1, 1.0, 2.0, {"loss": 0.5}),
    ]
    assert [(span.name, span.begin, span.end) for span in log.spans] == [("nap", 0.0, 1.0), ("nap", 1.0, 2.0)]
    assert log.counts == {"bytes saved": 10} and log.end == 2.0


def test_deadlock_report_names_background_tasks():
    def main(ctx: Context) -> None:
        ctx.mark_step(7, "begin")
        task = ctx.spawn(lambda: ctx.queue().get(), "collector")
        task.join()

    with pytest.raises(DeadlockError) as caught:
        simulated(main)
    message = str(caught.value)
    assert "task 'collector'" in message
    assert "background task collector" in message and "test_context.py" in message


def test_meta_tensors_take_same_time_as_real_tensors():
    def main(ctx: Context) -> float:
        x = torch.zeros(1000, device=ctx.device)
        dist.all_reduce(x, group=ctx.workers)
        if ctx.rank == 0:
            dist.send(x, group=ctx.workers, group_dst=1)
        else:
            dist.recv(x, group=ctx.workers, group_src=0)
        return ctx.clock.now()

    assert simulated(main).results == simulated(main, meta=True).results


# --- busy-polling programs ---


def spawn_delayed(ctx: Context, action: Callable[[], object]) -> object:
    """Spawn a background task that calls `action` at t = 1."""

    def act() -> None:
        ctx.clock.sleep(1.0)
        action()

    return ctx.spawn(act, "later")


def poll_clock(ctx: Context) -> None:
    while ctx.clock.now() < 1.0:
        pass


def poll_queue(ctx: Context) -> None:
    queue = ctx.queue()
    spawn_delayed(ctx, lambda: queue.put(None))
    while not queue.ready():
        pass


def poll_with_zero_sleep(ctx: Context) -> None:
    found: list[None] = []
    spawn_delayed(ctx, lambda: found.append(None))
    while not found:
        ctx.clock.sleep(0.0)


def poll_work(ctx: Context) -> None:
    if ctx.rank == 1:
        ctx.clock.sleep(1.0)
    work: Any = dist.all_reduce(torch.ones(1), async_op=True)
    while not work.is_success():
        pass


@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    "looks",
    [
        poll_clock,
        poll_queue,
        poll_with_zero_sleep,
        poll_work,
    ],
)
def test_busy_poll_observes_event(looks):
    def main(ctx: Context) -> float:
        looks(ctx)
        return ctx.clock.now()

    assert simulated(main).results == pytest.approx([1.0, 1.0], abs=5e-3)


@pytest.mark.timeout(20)
def test_all_ranks_polling_forever_is_a_deadlock():
    def main(ctx: Context) -> None:
        work: Any = dist.irecv(torch.ones(1), src=1 - ctx.rank)
        while not work.is_completed():
            pass

    with pytest.raises(DeadlockError, match="nothing else can happen"):
        simulated(main)


@pytest.mark.timeout(20)
def test_poll_with_clock_timeout_terminates():
    def main(ctx: Context) -> float:
        work: Any = dist.irecv(torch.ones(1), src=1 - ctx.rank)
        while not work.is_completed() and ctx.clock.now() < 60.0:
            pass
        return ctx.clock.now()

    assert simulated(main).results == pytest.approx([60.0, 60.0], rel=0.05)


@pytest.mark.timeout(20)
def test_exception_with_failing_str_ends_run():
    class Mute(Exception):
        def __str__(self) -> str:
            raise ValueError

    def main(ctx: Context) -> None:
        if ctx.rank == 1:
            raise Mute
        dist.barrier()

    with pytest.raises(RankFailed, match="rank 1 raised Mute"):
        simulated(main)


def test_exited_worker_is_blamed_when_server_task_waits_for_it():
    def main(ctx: Context) -> None:
        x = torch.zeros(1)
        if ctx.role == "server":

            def serve() -> None:
                for worker in range(ctx.num_workers):
                    dist.recv(x, group=ctx.everyone, group_src=worker)

            ctx.spawn(serve, "serve", daemon=True)
            dist.recv(torch.zeros(1), group=ctx.everyone, group_src=0, tag=1)
        elif ctx.rank == 0:
            dist.send(x, group=ctx.everyone, group_dst=2)
            dist.recv(x, group=ctx.everyone, group_src=2)

    with pytest.raises(RankFailed, match="ended while") as caught:
        simulated(main, services=[ServicePlacement("server")])
    assert "rank 2 background task serve  waits in recv from rank 1" in str(caught.value)
    assert caught.value.rank == 1


@pytest.mark.parametrize("late", [0, 1])
def test_uneven_all_to_all_time_follows_busiest_link_in_any_entry_order(late):
    """Rank 0 sends 1,000 elements to each rank, and rank 1 sends a million."""

    def main(ctx: Context) -> float:
        if ctx.rank == late:
            ctx.clock.sleep(1e-3)
        sizes = [1_000, 1_000_000]
        given = torch.ones(2 * sizes[ctx.rank])
        got = torch.zeros(sum(sizes))
        dist.all_to_all_single(got, given, sizes, [sizes[ctx.rank]] * 2)
        return ctx.clock.now()

    record = simulated(main)
    assert record.results == pytest.approx([1e-3 + LATENCY + 4e6 / BANDWIDTH] * 2)
    assert [(log.ops[0].nbytes, log.ops[0].messages) for log in record.logs] == [(4_000, 1), (4_000_000, 1)]


def test_send_to_nonexistent_rank_raises():
    def send(ctx: Context) -> None:
        post_send(torch.ones(1), 2, ctx.workers, 0)

    with pytest.raises(RunError, match=r"rank 2 .* 2 rank\(s\)"):
        simulated(send)
