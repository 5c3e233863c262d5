"""Tests of host and device clocks, and of the lockstep simulation of several ranks."""

import random

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.perf.compute.stream_clocks import (
    CollectiveLaunch,
    KernelLaunch,
    LockstepTimes,
    StreamClocks,
    simulate_lockstep,
)


def run_launches(launches):
    fronts = StreamClocks()
    for launch in launches:
        fronts.run(launch)
    return fronts


def test_host_runs_ahead_until_device_catches_up():
    launches = [KernelLaunch(1.0, 5.0), KernelLaunch(1.0, 5.0), KernelLaunch(20.0, 2.0)]
    assert run_launches(launches[:2]) == StreamClocks(host=2.0, device=11.0)
    assert run_launches(launches) == StreamClocks(host=22.0, device=24.0)


def test_blocking_launch_stalls_host():
    assert run_launches([KernelLaunch(1.0, 5.0, blocking=True), KernelLaunch(1.0, 1.0)]) == StreamClocks(
        host=7.0, device=8.0
    )


def test_without_overheads_a_step_takes_the_sum_of_its_kernels():
    seconds = [random.Random(1).random() for _ in range(50)]
    walked = simulate_lockstep([[KernelLaunch(0.0, one) for one in seconds]])
    assert walked.seconds == walked.active[0] == pytest.approx(sum(seconds))


def test_host_bound_step_hides_kernels_shorter_than_launch_gap():
    def step(kernel):
        return simulate_lockstep([[KernelLaunch(3.0, kernel), KernelLaunch(3.0, 1.0)]]).seconds

    assert step(0.0) == step(2.9) == 7.0
    assert step(4.0) == 8.0


def test_step_takes_at_least_host_and_device_time():
    draw = random.Random(2)
    for _ in range(20):
        launches = [KernelLaunch(draw.random(), draw.random(), draw.random() < 0.2) for _ in range(10)]
        seconds = simulate_lockstep([launches]).seconds
        assert seconds >= max(sum(one.host for one in launches), sum(one.device for one in launches)) - 1e-12


def test_identical_ranks_do_not_wait():
    rank = [KernelLaunch(1.0, 2.0), CollectiveLaunch(4.0), KernelLaunch(1.0, 2.0)]
    one, four = simulate_lockstep([rank]), simulate_lockstep([rank] * 4)
    assert one.seconds == four.seconds == 3.0 + 4.0 + 2.0
    assert four == LockstepTimes(9.0, (4.0,) * 4, (4.0,) * 4, (0.0,) * 4)


def test_slow_rank_delays_all_others_equally():
    def ranks(late):
        return [
            [KernelLaunch(0.0, 2.0 + (late if rank == 1 else 0.0)), CollectiveLaunch(1.0), KernelLaunch(0.0, 2.0)]
            for rank in range(3)
        ]

    usual, late = simulate_lockstep(ranks(0.0)), simulate_lockstep(ranks(0.75))
    assert late.seconds == usual.seconds + 0.75
    assert late.waited == (0.75, 0.0, 0.75)
    assert late.exposed == usual.exposed == (1.0, 1.0, 1.0)


def test_nonblocking_collective_overlaps_compute():
    hidden = simulate_lockstep(
        [[KernelLaunch(0.0, 1.0), CollectiveLaunch(2.0, blocking=False), KernelLaunch(0.0, 5.0)]]
    )
    assert (hidden.seconds, hidden.exposed) == (6.0, (0.0,))
    short = simulate_lockstep([[KernelLaunch(0.0, 1.0), CollectiveLaunch(2.0, blocking=False), KernelLaunch(0.0, 0.5)]])
    assert (short.seconds, short.exposed) == (3.0, (1.5,))
    # A blocking collective queues behind the first: 1 + 2 + 2 s, of which 0.5 s overlaps a kernel.
    both = simulate_lockstep(
        [
            [
                KernelLaunch(0.0, 1.0),
                CollectiveLaunch(2.0, blocking=False),
                KernelLaunch(0.0, 0.5),
                CollectiveLaunch(2.0),
                KernelLaunch(0.0, 1.0),
            ]
        ]
    )
    assert (both.seconds, both.exposed, both.active) == (6.0, (3.5,), (2.5,))


def test_mismatched_collectives_raise():
    with pytest.raises(ConfigurationError, match=r"a \| none"):
        simulate_lockstep([[CollectiveLaunch(1.0, "a")], [KernelLaunch(0.0, 1.0)]])


def test_zero_ranks_take_zero_time():
    assert simulate_lockstep([]) == LockstepTimes(0.0, (), (), ())
