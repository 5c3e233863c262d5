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


@pytest.mark.parametrize(
    ("header", "cause"),
    [
        ("time,node,online", "online"),
        ("time,node,available,Available", "the columns are"),
        ("time,node,available,bandwith", "name it 'bandwidth'"),
        ("time,node,available,Bandwidth (Mbit/s)", "name it 'bandwidth'"),
    ],
)
def test_header_that_would_lose_values_is_refused(tmp_path, header, cause):
    with pytest.raises(ClusterError, match=f"row 1: .*{cause}"):
        load(tmp_path, f"{header}\n")


@pytest.mark.parametrize(
    "text",
    [
        "Time;Node;Available;Bandwidth\r\n1,5;Phone-0;YES;2,5 Mbit/s\r\n;;;\r\n9;phone-1;0;\r\n",
        "time\tnode\tavailable\tbandwidth\t\n1.5\tphone-0\t1.0\t2.5 Mbit/s\t\n9\tphone-1\t0.0\t\t\n",
        'Our phones\n\nlabel, node, time, bandwidth, available\n"a,\nb", phone-0, 1.5, "2.5 Mbit/s", 1\nc,1,9,,0',
    ],
)
def test_trace_as_a_spreadsheet_saves_it(tmp_path, text):
    assert load(tmp_path, text) == load(tmp_path, HEADER + "1.5,phone-0,1,2.5 Mbit/s\n9,phone-1,0,\n")


def test_trace_without_rows_is_refused(tmp_path):
    with pytest.raises(ClusterError, match=r"trace\.csv has no rows"):
        load(tmp_path, HEADER + ",,,\n")


@pytest.mark.parametrize("time", ["1,200", "1.200"])
def test_number_that_may_have_a_thousands_separator_is_refused(tmp_path, time):
    with pytest.raises(ClusterError, match=f"row 3: '{time}'"):
        load(tmp_path, f"Title\ntime;node;available\n{time};phone-0;0\n")


def test_keys_and_keywords_of_a_cluster_file_have_any_case():
    clean = CLUSTER.replace('availability = "trace.csv"', 'batch_split = "speed"').replace("chosen", "Chosen")
    typed = clean
    for word in ("name", "nodes", "topology", "kind", "star", "bandwidth", "speed"):
        typed = typed.replace(word, word.title())
    assert parse_cluster(typed.replace("batch_split", "Batch-Split")) == parse_cluster(clean)
    assert parse_cluster(typed).source == "Chosen"
    with pytest.raises(ClusterError, match="'name' twice"):
        parse_cluster('NAME = "other"' + clean)
