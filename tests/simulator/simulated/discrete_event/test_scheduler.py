"""Tests that the scheduler runs threads deterministically in virtual time order."""

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from geartrain.common.errors import GeartrainError, RankFailed
from geartrain.core.context import Context
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import ConstantCompute, Roofline
from geartrain.simulator.simulated.discrete_event.network import FluidNetwork
from geartrain.simulator.simulated.discrete_event.scheduler import Scheduler, SimEvent, SimulationStopped
from geartrain.simulator.simulated.engine import SimulatedEngine

CLUSTER = load_cluster("ethernet-10g")


def run(*bodies: Callable[[Scheduler], Any], ranks: list[int] | None = None) -> tuple[Scheduler, list[Any]]:
    """Run `bodies` as simulated threads on a bare scheduler."""

    def explain(error: BaseException | None, activity: Any) -> BaseException:
        return error or GeartrainError(f"stuck: {activity}")

    kernel = Scheduler(FluidNetwork([1.0]), explain)
    made = [
        kernel.add_thread((ranks or list(range(len(bodies))))[at], "", lambda body=body: body(kernel))
        for at, body in enumerate(bodies)
    ]
    kernel.run()
    return kernel, [activity.result for activity in made]


def sleep(kernel: Scheduler, seconds: float) -> None:
    kernel.wait(SimEvent("sleep"), deadline=kernel.current_thread().now + seconds)


def test_smallest_time_runs_first_and_ties_go_to_the_lower_rank():
    order: list[tuple[str, float]] = []

    def body(name: str, durations: list[float]) -> Callable[[Scheduler], None]:
        def steps(kernel: Scheduler) -> None:
            for duration in durations:
                sleep(kernel, duration)
                order.append((name, kernel.current_thread().now))

        return steps

    run(body("c", [2.0, 1.0]), body("a", [1.0, 1.0]), body("b", [2.0]), ranks=[2, 0, 1])
    assert order == [("a", 1.0), ("a", 2.0), ("b", 2.0), ("c", 2.0), ("c", 3.0)]


def test_thread_clock_runs_ahead_until_sync():
    order: list[str] = []

    def far(kernel: Scheduler) -> None:
        kernel.current_thread().now += 5.0
        order.append("far computed")  # no switch: no shared state was accessed
        kernel.run_earlier_events()
        order.append("far looks")

    def near(kernel: Scheduler) -> None:
        kernel.current_thread().now += 1.0
        kernel.run_earlier_events()
        order.append("near looks")

    kernel, _ = run(far, near)
    assert order == ["far computed", "near looks", "far looks"]
    assert kernel.now == 5.0


def test_an_event_does_not_move_a_clock_back():
    event = SimEvent()

    def ahead(kernel: Scheduler) -> float:
        kernel.current_thread().now += 9.0
        assert kernel.wait(event)
        return kernel.current_thread().now

    def fires(kernel: Scheduler) -> float:
        sleep(kernel, 3.0)
        kernel.fire_event(event)
        return kernel.current_thread().now

    assert run(ahead, fires)[1] == [9.0, 3.0]


def test_scheduler_time_never_decreases():
    seen: list[float] = []

    def body(duration: float) -> Callable[[Scheduler], None]:
        def steps(kernel: Scheduler) -> None:
            for turn in range(20):
                kernel.current_thread().now += duration * (turn % 3)
                kernel.run_earlier_events()
                seen.append(kernel.now)
                sleep(kernel, duration)
                seen.append(kernel.now)

        return steps

    run(*(body(duration) for duration in (0.3, 0.7, 0.11)))
    assert seen == sorted(seen)


def test_deadline_ends_wait_without_cancelling_event():
    event = SimEvent()

    def waits(kernel: Scheduler) -> Any:
        first = kernel.wait(event, deadline=2.0)
        at = kernel.current_thread().now
        return (
            first,
            at,
            kernel.wait(event, deadline=9.0),
            kernel.current_thread().now,
            kernel.wait(event),
            kernel.current_thread().now,
        )

    def fires(kernel: Scheduler) -> None:
        sleep(kernel, 5.0)
        kernel.fire_event(event)

    assert run(waits, fires)[1][0] == (False, 2.0, True, 5.0, True, 5.0)


def test_past_deadline_polls_without_blocking():
    event = SimEvent()

    def waits(kernel: Scheduler) -> Any:
        kernel.current_thread().now += 4.0
        return kernel.wait(event, deadline=1.0), kernel.current_thread().now

    def fires(kernel: Scheduler) -> None:
        sleep(kernel, 3.0)
        kernel.fire_event(event)

    assert run(waits, fires)[1][0] == (True, 4.0)


def test_timers_run_in_order_between_threads():
    order: list[Any] = []

    def body(kernel: Scheduler) -> None:
        kernel.call_at(2.0, lambda: order.append(("second", kernel.now)))
        kernel.call_at(1.0, lambda: order.append(("first", kernel.now)))
        sleep(kernel, 1.5)
        order.append("between")
        sleep(kernel, 1.0)

    run(body)
    assert order == [("first", 1.0), "between", ("second", 2.0)]
    kernel = Scheduler(FluidNetwork([1.0]), lambda *_: GeartrainError())
    kernel.now = 3.0
    with pytest.raises(AssertionError, match="earlier than now"):
        kernel.call_at(2.0, lambda: None)


def test_polling_yields_and_skips_to_next_event():
    event = SimEvent()
    looks = 0

    def polls(kernel: Scheduler) -> float:
        nonlocal looks
        while not kernel.poll(event):
            looks += 1
        return kernel.current_thread().now

    def fires(kernel: Scheduler) -> None:
        sleep(kernel, 1000.0)
        kernel.fire_event(event)

    (found, _) = run(polls, fires)[1]
    assert 1000.0 <= found < 1000.001
    assert looks < 200


def test_endless_poll_stops_run():
    with pytest.raises(GeartrainError, match="stuck"):
        run(lambda kernel: [None for _ in iter(lambda: kernel.poll(SimEvent()), True)])


def test_error_stops_all_other_threads():
    ends: list[str] = []

    def stands(kernel: Scheduler) -> None:
        try:
            kernel.wait(SimEvent("nothing"))
        except SimulationStopped:
            ends.append("stopped")
            raise

    def fails(kernel: Scheduler) -> None:
        sleep(kernel, 1.0)
        raise ValueError("mine")

    with pytest.raises(ValueError, match="mine"):
        run(stands, fails, stands)
    assert ends == ["stopped", "stopped"]
    assert not [t for t in threading.enumerate() if t.name.startswith("rank ")]


def test_call_from_unmanaged_thread_raises():
    kernel = Scheduler(FluidNetwork([1.0]), lambda *_: GeartrainError())
    with pytest.raises(GeartrainError, match=r"ctx\.spawn"):
        kernel.run_earlier_events()


# --- background tasks ---


def simulated(main: Callable[[Context], Any], workers: int = 2, **options: Any) -> Any:
    return SimulatedEngine(options.pop("compute", None)).run(main, CLUSTER, workers=workers, **options)


def test_background_task_inherits_grad_mode_and_has_own_rng():
    def main(ctx: Context) -> Any:
        torch.manual_seed(0)
        found: dict[str, Any] = {}

        def body(name: str) -> Callable[[], None]:
            def steps() -> None:
                ctx.clock.sleep(1.0)
                found[name] = (torch.is_grad_enabled(), torch.rand(1).item(), torch.get_default_dtype())

            return steps

        first = ctx.spawn(body("first"), "first")
        with torch.no_grad():
            second = ctx.spawn(body("second"), "second")
        own = torch.rand(1).item()
        first.join()
        second.join()
        return found["first"], found["second"], own, torch.rand(1).item()

    one, other = simulated(main).results
    assert (one[0][0], one[1][0]) == (True, False)
    assert one[2:] == other[2:]  # same seed in both main threads, untouched by the tasks
    assert len({one[0][1], one[1][1], other[0][1], other[1][1], one[2], one[3]}) == 6


def test_exception_in_background_task_fails_rank():
    def main(ctx: Context) -> None:
        def fails() -> None:
            ctx.clock.sleep(1.0)
            raise ValueError("in the background")

        if ctx.rank == 1:
            ctx.spawn(fails, "helper")
        ctx.clock.sleep(5.0)

    with pytest.raises(RankFailed, match=r"helper.*ValueError: in the background") as caught:
        simulated(main)
    assert caught.value.rank == 1


def test_daemon_task_ends_with_run_without_leaking_threads():
    def main(ctx: Context) -> str:
        ctx.spawn(lambda: ctx.queue().get(), "waits", daemon=True)
        ctx.clock.sleep(1.0)
        return "done"

    assert simulated(main).results == ["done", "done"]
    assert not [t for t in threading.enumerate() if t.name.startswith("rank ")]


def test_background_tasks_overlap_in_virtual_time():
    def main(ctx: Context) -> float:
        tasks = [ctx.spawn(lambda: ctx.clock.sleep(2.0), f"task{k}") for k in range(3)]
        for task in tasks:
            task.join()
        return ctx.clock.now()

    assert simulated(main).results == [2.0, 2.0]


# --- determinism and overlap ---


def data_parallel(ctx: Context) -> list[float]:
    torch.manual_seed(0)
    layers = [layer for _ in range(6) for layer in (nn.Linear(64, 64), nn.ReLU())]
    model = DistributedDataParallel(nn.Sequential(*layers), bucket_cap_mb=0.02)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(ctx.rank)
    losses = []
    for step in range(4):
        ctx.mark_step(step, "begin")
        loss = model(torch.randn(16, 64)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        ctx.mark_step(step, "end", loss=losses[-1])
    return losses


def test_runs_are_bitwise_deterministic():
    first, second = (simulated(data_parallel, 3, compute=Roofline()) for _ in range(2))
    assert first.results == second.results
    assert first.logs == second.logs
    assert first.link_bytes == second.link_bytes


def test_communication_overlaps_with_backward():
    for rank in compute_run_time_breakdown(simulated(data_parallel, 2, compute=ConstantCompute(100e-6))).ranks:
        last = rank.steps[-1].times  # DDP has put its buckets into the order of backward by then
        assert 0.0 < last.exposed_communication < 0.5 * (last.exposed_communication + last.hidden_communication)


def test_collective_starts_when_last_rank_enters():
    def main(ctx: Context) -> float:
        ctx.clock.sleep(float(ctx.rank))
        x = torch.ones(2)
        work = dist.all_reduce(x, async_op=True)
        entered = ctx.clock.now()
        work.wait()
        assert entered == float(ctx.rank) and x.tolist() == [3.0, 3.0]
        return ctx.clock.now()

    ends = simulated(main, 3).results
    assert ends[0] == ends[1] == ends[2] > 2.0


@pytest.mark.parametrize("seconds", [0.0, 1.0])
def test_thread_local_state_is_freed_before_the_next_thread_runs(seconds):
    order = []
    local = threading.local()

    class Cache:
        def __del__(self):
            time.sleep(0.02)  # releases the GIL, as freeing a tensor does
            order.append("freed")

    def body(kernel):
        if seconds:
            sleep(kernel, seconds)
        local.cache = Cache()
        order.append("ran")

    run(body, body, body)
    assert order == ["ran", "freed"] * 3
