"""Tests of host discovery, device assignment and interface selection."""

import os
import sys
from unittest import mock

import pytest

from geartrain.runtime.launch.launcher_env import LaunchEnv
from geartrain.runtime.launch.loopback import LOOPBACK_ENV, ipv4_interfaces
from geartrain.runtime.launch.node_discovery import (
    LaunchTopology,
    NodeInfo,
    assign_devices,
    assign_exclusive_devices,
    configure_network_interfaces,
)
from tests.printed_text import unwrapped
from tests.runtime.launch.launching import free_port, srun

ALL = ("gpu-a", "gpu-b")


@pytest.mark.parametrize(
    ("machines", "seen", "devices"),
    [
        ([0, 0], [ALL, ALL], (0, 1)),  # torchrun, Ray Train: each process sees all devices of its machine
        ([0, 0], [("gpu-a",), ("gpu-b",)], (0, 0)),  # srun --gpus-per-task=1: its own only
        ([0, 0], [("gpu-a", "gpu-b"), ("gpu-c", "gpu-d")], (0, 0)),
        ([0, 1], [("gpu-a",), ("gpu-a",)], (0, 0)),  # copies of a virtual machine
        ([0, 0], [("gpu-a",), ("gpu-a",)], (0, None)),
        ([0, 1, 0, 1], [ALL] * 4, (0, 0, 1, 1)),  # round-robin over nodes
        ([0, 0], [(), ()], (None, None)),
    ],
)
def test_each_rank_has_a_device_of_its_own(machines, seen, devices):
    assert assign_exclusive_devices(machines, seen) == devices


def make_topology(*devices, machines=("a", "a")):
    found = LaunchEnv(
        launcher="srun", rank=1, size=2, local_rank=None, local_size=None, address="127.0.0.1", port=29500
    )
    return LaunchTopology(
        found, tuple(NodeInfo(name, name, seen) for name, seen in zip(machines, devices, strict=True))
    )


@pytest.mark.parametrize(
    ("found", "line"),
    [
        (
            make_topology((), ()),
            "2 processes on a, started by srun; no CUDA device is visible, so all compute on the CPU",
        ),
        (
            make_topology(("x",), ("y",), machines=("a", "b")),
            "2 processes on 2 machines, started by srun; each has its own CUDA device",
        ),
        (
            make_topology(("x",), ("x",)),
            "2 processes on a, started by srun; the 2 processes on a see only 1 CUDA device(s); "
            "to use GPUs, start one process per device on each machine",
        ),
    ],
)
def test_topology_summary_describes_launch(found, line):
    assert str(found) == line


def test_local_ranks_are_inferred_if_launcher_omits_them():
    assert {name: make_topology((), ()).torchrun_env()[name] for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE")} == {
        "LOCAL_RANK": "1",
        "LOCAL_WORLD_SIZE": "2",
    }
    assert make_topology((), (), machines=("a", "b")).torchrun_env()["LOCAL_RANK"] == "0"


@pytest.mark.parametrize(
    ("named", "used"), [(None, "eth0"), ("lo", "eth0"), ("ib0", "ib0")], ids=["none", "loopback", "another"]
)
@mock.patch.dict(os.environ)  # the code under test sets variables, which must not reach later tests
def test_multi_node_launch_avoids_loopback(named, used, monkeypatch):
    for name in LOOPBACK_ENV:
        monkeypatch.delenv(name, raising=False)
        if named:
            monkeypatch.setenv(name, named)
    monkeypatch.setattr("geartrain.runtime.launch.node_discovery.find_peer_interface", lambda together: "eth0")
    configure_network_interfaces(make_topology((), (), machines=("a", "b")))
    assert os.environ["GLOO_SOCKET_IFNAME"] == used
    assert os.environ.get("NCCL_SOCKET_IFNAME") == (named if named != "lo" else None)  # NCCL chooses by itself


@pytest.mark.skipif(sys.platform != "linux", reason="asks the kernel")
def test_ipv4_interfaces_include_loopback():
    assert ipv4_interfaces()["lo"] == "127.0.0.1"


SCRIPT = """
import logging, os, torch, torch.distributed as dist, geartrain

logging.getLogger("geartrain").setLevel(logging.INFO)
logging.getLogger("geartrain").addHandler(logging.StreamHandler())
ctx = geartrain.init()
total = torch.tensor([ctx.rank + 1.0])
dist.all_reduce(total)
print(ctx.rank, ctx.num_workers, ctx.nodes, total.item(), os.environ["LOCAL_RANK"], flush=True)
dist.destroy_process_group()
"""


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.xdist_group("processes")
def test_srun_tasks_join_one_process_group(tmp_path):
    """With the variables that srun sets, two processes are ranks 0 and 1 of 2, and not twice rank 0 of 1."""
    (tmp_path / "train.py").write_text(SCRIPT)
    started = srun([sys.executable, "train.py"], tmp_path, tasks=2, port=free_port())
    outputs = [task.communicate(timeout=100) for task in started]
    assert [out for out, _ in outputs] == ["0 2 (0, 0) 3.0 0\n", "1 2 (0, 0) 3.0 1\n"], outputs
    assert "2 processes on" in outputs[0][1] and "started by srun" in unwrapped(outputs[0][1])
    assert outputs[1][1] == ""


@pytest.mark.parametrize(("visible", "devices"), [("abc", (0, 1, 2)), ("ab", (0, 1, None)), ("a", (None, None, None))])
def test_workers_have_devices_before_services(visible, devices):
    assert assign_devices(2, (0, 0, 0), [tuple(visible)] * 3) == devices
