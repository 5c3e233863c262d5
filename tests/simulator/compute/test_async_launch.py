"""Tests of host and device clocks."""

import random

import pytest

from geartrain.simulator.compute.async_launch import (
    HostAndDeviceClocks,
    KernelLaunch,
)


def run_launches(launches):
    clocks = HostAndDeviceClocks()
    for launch in launches:
        clocks.advance_by_kernel(launch)
    return clocks


def test_host_runs_ahead_until_device_catches_up():
    launches = [KernelLaunch(1.0, 5.0), KernelLaunch(1.0, 5.0), KernelLaunch(20.0, 2.0)]
    assert run_launches(launches[:2]) == HostAndDeviceClocks(host=2.0, device=11.0)
    assert run_launches(launches) == HostAndDeviceClocks(host=22.0, device=24.0)


def test_blocking_launch_stalls_host():
    assert run_launches([KernelLaunch(1.0, 5.0, blocking=True), KernelLaunch(1.0, 1.0)]) == HostAndDeviceClocks(
        host=7.0, device=8.0
    )


def test_without_overheads_a_step_takes_the_sum_of_its_kernels():
    seconds = [random.Random(1).random() for _ in range(50)]
    assert run_launches([KernelLaunch(0.0, one) for one in seconds]).device == pytest.approx(sum(seconds))


def test_host_bound_step_hides_kernels_shorter_than_launch_gap():
    def step(kernel):
        return run_launches([KernelLaunch(3.0, kernel), KernelLaunch(3.0, 1.0)]).device

    assert step(0.0) == step(2.9) == 7.0
    assert step(4.0) == 8.0


def test_step_takes_at_least_host_and_device_time():
    draw = random.Random(2)
    for _ in range(20):
        launches = [KernelLaunch(draw.random(), draw.random(), draw.random() < 0.2) for _ in range(10)]
        seconds = run_launches(launches).device
        assert seconds >= max(sum(one.host for one in launches), sum(one.device for one in launches)) - 1e-12
