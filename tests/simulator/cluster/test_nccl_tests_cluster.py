"""Tests for using the output of nccl-tests as a cluster."""

from pathlib import Path

import pytest

from geartrain.common.errors import ClusterError, PlacementError
from geartrain.simulator.cluster import Cluster, Placement, dump_cluster, load_cluster, parse_cluster
from geartrain.simulator.network.transfer_times import native_collective_cost

SIZES = (1 << 10, 1 << 20, 1 << 27)
H100 = "NVIDIA H100 80GB HBM3"


def measured_seconds(size):
    return 20e-6 + size / 5e9


def output(*, nodes=1, gpus=2, gpu="NVIDIA GeForce RTX 4090", columns="sum -1", passes=2, in_place="0", sizes=SIZES):
    """Return nccl-tests output for a collective that passes its data `passes` times around a ring."""
    ranks = nodes * gpus
    lines = [f"#  Rank {i} Group  0 Pid 1 on box{i // gpus} device {i % gpus} [0x01] {gpu}" for i in range(ranks)]
    lines.append("# size count type redop root time algbw busbw #wrong time algbw busbw #wrong")
    for size in sizes:
        algbw = size / measured_seconds(size) / 1e9
        result = f"{measured_seconds(size) * 1e6:.1f} {algbw:.2f} {algbw * passes * (ranks - 1) / ranks:.2f}"
        lines.append(f"  {size} {size // 4} float {columns} {result} 0 {result} {in_place}")
    return "\n".join(lines) + "\n"


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write_and_load(text):
        Path("perf.txt").write_text(text)
        return load_cluster("perf.txt")

    return write_and_load


def seconds(cluster, ranks, size, kind="all_reduce"):
    return native_collective_cost(Placement(cluster, ranks), kind, size)[0]


@pytest.mark.parametrize(
    "text",
    [
        output(),
        output(columns="sum", in_place="2e-07").replace("Group  0 ", ""),
        "# Collective test starting: all_reduce_perf\n" + output(sizes=(0, *SIZES)).replace("0x01", "0000:01:00"),
        "".join(f"[1,0]<stdout>:{line}\r\nbox:1:2 [0] NCCL INFO Ring 00 : 0 1\n" for line in output().splitlines()),
        "".join(f" 0: {line}\n" for line in output().splitlines()),
    ],
    ids=["plain", "old", "new", "mpirun", "srun"],
)
def test_formats_reproduce_the_measured_times(load, text):
    cluster = load(text)
    assert cluster.nodes[0].device.name == "RTX-4090"
    for size in (*SIZES, 1 << 23, 1 << 30):
        assert seconds(cluster, 2, size) == pytest.approx(measured_seconds(size), rel=0.01)
    assert parse_cluster(dump_cluster(cluster)) == cluster


@pytest.mark.parametrize(("nodes", "gpus"), [(1, 8), (2, 8), (4, 8), (4, 1)])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("all_reduce", {}),
        ("reduce_scatter", {"passes": 1}),
        ("all_gather", {"passes": 1, "columns": ""}),
        ("all_to_all", {"passes": 1, "columns": "none -1", "in_place": "N/A"}),
    ],
)
def test_fitted_links_reproduce_large_collectives_without_the_table(load, nodes, gpus, kind, options):
    cluster = load(output(nodes=nodes, gpus=gpus, gpu=H100, **options))
    assert seconds(cluster, nodes * gpus, SIZES[1], kind) == pytest.approx(measured_seconds(SIZES[1]), rel=0.01)
    links_only = cluster.model_copy(update={"measured": None})
    assert seconds(links_only, nodes * gpus, SIZES[-1], kind) == pytest.approx(measured_seconds(SIZES[-1]), rel=0.1)


def test_measured_times_follow_an_edit_of_the_link(load):
    data = load(output()).model_dump(exclude_none=True)
    data["topology"]["intra_node"]["bandwidth"] *= 2
    assert seconds(Cluster.model_validate(data), 2, 1 << 27) == pytest.approx(measured_seconds(1 << 26), rel=0.01)


def test_several_nodes_need_a_run_across_nodes(load):
    with pytest.raises(PlacementError):
        Placement(load(output()), 4)
    both = load(output() + output(nodes=2))
    assert seconds(both, 2, 1 << 27) == pytest.approx(seconds(both, 4, 1 << 27))
    assert seconds(both, 16, 1 << 27) > seconds(both, 4, 1 << 27)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (output(gpus=1), "at least 2 ranks"),
        (output(sizes=()), "0 result"),
        (output(sizes=SIZES[:2]), "too small"),
        (output(gpu="NVIDIA Z9"), "nearest known GPU"),
        (output(columns="none 0"), "match none of"),
        (output().replace("Rank 1", "Rank 0"), "MPI=1"),
        (output().replace("4090", "3090", 1), "different GPUs"),
    ],
    ids=range(7),
)
def test_unusable_output_raises(load, text, message):
    with pytest.raises(ClusterError, match=message):
        load(text)
