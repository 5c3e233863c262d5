"""Where the processes of a launch are: their devices, whatever each of them sees, and what is said of it."""

import os
import sys

import pytest

from geartrain.engines.launch.environment import Launched
from geartrain.engines.launch.hosts import Place, Together, interfaces, listen_where_needed, own_devices
from geartrain.engines.launch.loopback import INTERFACES
from tests.engines.launch.launching import free_port, srun

ALL = ("gpu-a", "gpu-b")


@pytest.mark.parametrize(
    ("machines", "seen", "devices"),
    [
        ([0, 0], [ALL, ALL], (0, 1)),  # torchrun, Ray Train: each process sees all devices of its machine
        ([0, 0], [("gpu-a",), ("gpu-b",)], (0, 0)),  # srun --gpus-per-task=1: its own only
        ([0, 0], [("gpu-a", "gpu-b"), ("gpu-c", "gpu-d")], (0, 0)),
        ([0, 1], [("gpu-a",), ("gpu-a",)], (0, 0)),  # copies of a virtual machine
        ([0, 0], [("gpu-a",), ("gpu-a",)], (0, None)),
        ([0, 1, 0, 1], [ALL] * 4, (0, 0, 1, 1)),  # dealt to machines in turn
        ([0, 0], [(), ()], (None, None)),
    ],
)
def test_each_rank_has_a_device_of_its_own(machines, seen, devices):
    assert own_devices(machines, seen) == devices


def together(*devices, machines=("a", "a")):
    found = Launched(launcher="srun", rank=1, size=2, local_rank=None, local_size=None, address="127.0.0.1", port=29500)
    return Together(found, tuple(Place(name, name, seen) for name, seen in zip(machines, devices, strict=True)))


@pytest.mark.parametrize(
    ("found", "line"),
    [
        (together((), ()), "2 processes on a, started by srun; no CUDA device is visible, so all compute on the CPU"),
        (
            together(("x",), ("y",), machines=("a", "b")),
            "2 processes on 2 machines, started by srun; each has a CUDA device of its own",
        ),
        (
            together(("x",), ("x",)),
            "2 processes on a, started by srun; the 2 of a see 1 CUDA device(s) together, so all compute on the CPU; "
            "start as many processes on each machine as it has devices",
        ),
    ],
)
def test_a_line_says_what_was_found(found, line):
    assert str(found) == line


def test_local_ranks_are_found_where_no_launcher_says_them():
    assert {name: together((), ()).variables()[name] for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE")} == {
        "LOCAL_RANK": "1",
        "LOCAL_WORLD_SIZE": "2",
    }
    assert together((), (), machines=("a", "b")).variables()["LOCAL_RANK"] == "0"


@pytest.mark.parametrize(
    ("named", "used"), [(None, "eth0"), ("lo", "eth0"), ("ib0", "ib0")], ids=["none", "loopback", "another"]
)
def test_several_machines_do_not_meet_on_the_loopback_device(named, used, monkeypatch):
    for name in INTERFACES:
        monkeypatch.delenv(name, raising=False)
        if named:
            monkeypatch.setenv(name, named)
    monkeypatch.setattr("geartrain.engines.launch.hosts.interface_to_others", lambda together: "eth0")
    listen_where_needed(together((), (), machines=("a", "b")))
    assert os.environ["GLOO_SOCKET_IFNAME"] == used
    assert os.environ.get("NCCL_SOCKET_IFNAME") == (named if named != "lo" else None)  # NCCL chooses by itself


@pytest.mark.skipif(sys.platform != "linux", reason="asks the kernel")
def test_interfaces_with_their_addresses():
    assert interfaces()["lo"] == "127.0.0.1"


SCRIPT = """
import os, torch, torch.distributed as dist, geartrain

ctx = geartrain.init()
total = torch.tensor([ctx.rank + 1.0])
dist.all_reduce(total)
print(ctx.rank, ctx.num_workers, ctx.nodes, total.item(), os.environ["LOCAL_RANK"], flush=True)
dist.destroy_process_group()
"""


@pytest.mark.multi
@pytest.mark.xdist_group("processes")
def test_a_script_under_srun_is_one_training(tmp_path):
    """With the variables that srun sets, two processes are ranks 0 and 1 of 2, and not twice rank 0 of 1."""
    (tmp_path / "train.py").write_text(SCRIPT)
    started = srun([sys.executable, "train.py"], tmp_path, tasks=2, port=free_port())
    outputs = [task.communicate(timeout=100) for task in started]
    assert [out for out, _ in outputs] == ["0 2 (0, 0) 3.0 0\n", "1 2 (0, 0) 3.0 1\n"], outputs
    assert "geartrain: 2 processes on" in outputs[0][1] and "started by srun" in outputs[0][1]
    assert outputs[1][1] == ""
