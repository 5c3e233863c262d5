"""Tests of `geartrain doctor --cluster-out`, alone, under torchrun, and on a link of known bandwidth."""

import json
import subprocess
import sys

import psutil
import pytest

import geartrain as gt
from geartrain.auto.hardware import Hardware
from geartrain.auto.links import MeasuredLink
from geartrain.cli.doctor.cluster_file import WorkerMeasurement, build_cluster
from geartrain.simulator.cluster import Placement, dump_cluster, load_cluster, load_device, parse_cluster
from tests.cli.calls import named_options, rejection, run_cli
from tests.runtime.launch.launching import free_port
from tests.simulator.emulated import namespace_hosts

TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
DOCTOR = ["-m", "geartrain", "doctor", "--json", "--device", "cpu", "--cluster-out"]


def assert_usable(capsys, path):
    """The default numbers of workers must fit the machines."""
    for command in (["predict"], ["compare", "--steps", "2", "--jobs", "1"]):
        code, text, errors = run_cli(capsys, *command, "--task", "digits", "--cluster", path)
        assert code == 0, text + errors


def test_unequal_nodes_keep_their_devices_and_links():
    hardware = Hardware(
        nodes=(0, 0, 1, 2),
        memory=2**33,
        has_gpus=True,
        node_memories=(2**34, 2**36, 2**33),
        links=(MeasuredLink(1e-3, 1.25e8), MeasuredLink(1e-3, 1.25e9), MeasuredLink(1e-3, 1.25e7)),
        within_node=MeasuredLink(1e-5, 1e10),
    )
    devices = [("NVIDIA GeForce RTX 4090", 5e13), ("Tesla T4", 4e12), ("NVIDIA H100 80GB HBM3", 5e13), ("New", 7e12)]
    workers = [WorkerMeasurement(hardware=hardware, device_name=name, flops={"fp32": rate}) for name, rate in devices]
    cluster = parse_cluster(dump_cluster(build_cluster("_our lab", workers)))

    assert cluster.name == "our-lab"
    assert [group.devices_per_node for group in cluster.nodes] == [2, 1, 1]
    mixed, known, unknown = (group.device for group in cluster.nodes)
    assert (mixed, known) == (load_device("t4"), load_device("h100"))
    assert (unknown.name, unknown.flops, unknown.memory) == ("New", {"fp32": 7e12}, 2**33)
    placement = Placement(cluster, 4)
    for pair, bandwidth in {(0, 1): 1e10, (0, 2): 1.25e8, (2, 3): 1.25e7}.items():
        assert min(placement.links[link].capacity for link in placement.route(*pair).links) == bandwidth


@pytest.mark.parametrize(
    ("args", "options"),
    [
        ("--cluster-out lab", ["cluster_out"]),
        ("--overwrite", ["overwrite", "cluster_out"]),
        ("--workers 2", ["workers", "cluster_out"]),
        ("--train --cluster-out lab.toml", ["cluster_out"]),
    ],
)
def test_invalid_options_are_rejected(args, options, workdir):
    assert named_options(rejection("doctor", *args.split())) == options
    assert list(workdir.iterdir()) == []


@pytest.mark.extended
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.multi)])
def test_one_machine_without_a_launcher(workers, tmp_path, capsys):
    path = tmp_path / "lab.toml"
    path.write_text("mine")
    code, _, _ = run_cli(capsys, "doctor", "--cluster-out", path)
    assert (code, path.read_text()) == (2, "mine")

    assert gt.doctor(cluster_out=path, overwrite=True, workers=workers, device="cpu").cluster_file == path
    (node,) = load_cluster(path).nodes
    assert (node.count, node.devices_per_node) == (1, workers)
    assert node.device.memory == psutil.virtual_memory().total // workers
    assert_usable(capsys, path)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.xdist_group("processes")
def test_two_processes_under_torchrun(tmp_path):
    path = tmp_path / "lab.toml"
    launch = ["--nproc-per-node", "2", "--master-addr", "127.0.0.1", "--master-port", str(free_port())]
    done = subprocess.run([*TORCHRUN, *launch, *DOCTOR, path], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["cluster_file"] == str(path)
    assert [node.devices_per_node for node in load_cluster(path).nodes] == [2]


@pytest.mark.extended
@pytest.mark.emu
@pytest.mark.timeout(300)
@pytest.mark.xdist_group("processes")
def test_unequal_nodes_on_a_link_of_known_bandwidth(tmp_path, capsys):
    rate = 1e6
    machines = []
    for node, processes in enumerate((2, 1)):
        launch = f"--nnodes 2 --node-rank {node} --nproc-per-node {processes} --master-addr node-0".split()
        machines.append({"command": [*TORCHRUN, *launch, *DOCTOR, str(tmp_path / f"{node}.toml")], "rate": rate})
    (code, _, errors), (other_code, other_text, other_errors) = namespace_hosts.run(machines, tmp_path)
    assert (code, other_code, other_text) == (0, 0, ""), errors + other_errors

    assert [path.name for path in tmp_path.glob("*.toml")] == ["0.toml"]
    cluster = load_cluster(tmp_path / "0.toml")
    assert [node.devices_per_node for node in cluster.nodes] == [2, 1]
    # The kernel sets this speed, not the processor. Headers and acknowledgements take a part of it.
    assert rate / 2 < cluster.topology.link.bandwidth < 1.5 * rate
    assert_usable(capsys, tmp_path / "0.toml")
