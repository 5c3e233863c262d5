"""Tests of CSV files with the nodes' availability and bandwidth."""

import math

import pytest

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.cluster.fault_schedule import FaultSchedule
from geartrain.simulator.cluster.files import dump_cluster, parse_cluster

CLUSTER = """
name = "phones"
source = "chosen"
availability = "trace.csv"
[[nodes]]
name = "phone"
count = 3
device = "rtx-4090"
[topology]
kind = "star"
link = { bandwidth = "100 Mbit/s", latency = "1 ms" }
"""
HEADER = "time,node,available,bandwidth\n"


def load(folder, text):
    (folder / "phones.toml").write_text(CLUSTER)
    (folder / "trace.csv").write_text(text)
    return load_cluster(folder / "phones.toml")


def test_rows_become_events(tmp_path):
    cluster = load(tmp_path, HEADER + "0,phone-0,1,8 Mbit/s\n90 s,phone-0,0,\n\n2,2,0,\n5 min,phone-0,1,16 Mbit/s\n")
    schedule = FaultSchedule(cluster, 3, seed=0)
    changes = [(change.time, change.node, change.kind) for change in schedule.membership_changes()]
    assert changes == [(2, 2, "leaves"), (90, 0, "leaves"), (300, 0, "joins")]
    limits = [(fault.time, fault.until, fault.action.value) for fault in schedule.link_faults()]
    assert limits == [(0, 300, 1e6), (300, math.inf, 2e6)]
    assert parse_cluster(dump_cluster(cluster)) == cluster


@pytest.mark.parametrize(
    "row",
    [
        "2,phone-7,1,",
        "2,7,1,",
        "2,phone,1,",
        "soon,phone-1,1,",
        "-1,phone-1,1,",
        "nan,phone-1,1,",
        "1,phone-0,1,",
        "2,phone-1,maybe,",
        "2,phone-1,1,0 Mbit/s",
        "2,phone-1,1,20",
        "2,phone-1,1",
    ],
)
def test_error_names_the_row(tmp_path, row):
    with pytest.raises(ClusterError, match=r"trace\.csv, row 3"):
        load(tmp_path, f"{HEADER}1,phone-0,0,\n{row}\n")


def test_unknown_column_is_refused(tmp_path):
    with pytest.raises(ClusterError, match="row 1"):
        load(tmp_path, "time,node,online\n")
