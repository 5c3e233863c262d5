"""Tests of cluster files: presets, error messages and round trips."""

import pickle
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.simulator.cluster import Cluster, dump_cluster, list_presets, load_cluster, parse_cluster

VALID_TOML = """
name = "pair"
source = "chosen"
[[nodes]]
count = 2
device = {name = "d", memory = "16 GiB", memory_bandwidth = "900 GB/s", flops = { fp32 = "15.7 TFLOP/s" }, source = "-"}
[topology]
kind = "star"
link = { bandwidth = "25 Gbit/s", latency = "50 us" }
"""
MATRIX = VALID_TOML.split("[topology]")[0] + (
    '[topology]\nkind = "matrix"\nbandwidth = [["-", "1 Gbit/s"], ["2 Gbit/s", "-"]]\n'
    'latency = [["-", "3 ms"], ["4 ms", "-"]]\n'
)


def parse_errors(text):
    with pytest.raises(ClusterError) as caught:
        parse_cluster(text, "lab.toml")
    first, *problems = str(caught.value).split("\n")
    count = f"{len(problems)} problem{'s' if len(problems) > 1 else ''}"
    assert first == f"lab.toml describes no cluster: {count}"
    return [problem.strip() for problem in problems]


def single_parse_error(text):
    (problem,) = parse_errors(text)
    return problem


def test_valid_file_parses():
    cluster = parse_cluster(VALID_TOML)
    assert cluster.num_nodes == 2
    assert cluster.nodes[0].device.flops == {"fp32": 15.7e12}
    assert cluster.topology.link.goodput == 3.125e9
    assert parse_cluster(MATRIX).topology.bandwidth == ((None, 125e6), (250e6, None))


@pytest.mark.parametrize("preset", list_presets(), ids=lambda preset: preset.name)
def test_preset_loads_and_round_trips(preset):
    cluster = load_cluster(preset.name)
    assert (cluster.name, cluster.summary, cluster.source) == preset
    assert preset.summary and preset.source and "\n" not in preset.summary + preset.source
    assert parse_cluster(dump_cluster(cluster)) == cluster
    assert hash(pickle.loads(pickle.dumps(cluster))) == hash(cluster)


@pytest.mark.extended
def test_list_presets_returns_all_names():
    assert [preset.name for preset in list_presets()] == [
        "ac922",
        "dgx-2",
        "dgx-a100",
        "dgx-b200",
        "dgx-b300",
        "dgx-h100",
        "dgx-h200",
        "dgx-v100",
        "dtfm-datacenter",
        "dtfm-regional",
        "dtfm-spot",
        "dtfm-two-sites",
        "dtfm-worldwide",
        "ethernet-100g",
        "ethernet-100m",
        "ethernet-10g",
        "ethernet-10m",
        "ethernet-1g",
        "ethernet-25g",
        "gb200-nvl72",
        "gb300-nvl72",
        "ipu-gc200",
        "l40s-pcie",
        "local",
        "mi300x",
        "p3",
        "p3dn",
        "pcie3",
        "pcie4",
        "pcie5",
        "sites-14",
        "ts4",
        "v100x8-25g",
    ]


@pytest.mark.parametrize("gigabits", [1, 10, 25, 100])
def test_ethernet_presets_have_ideal_links(gigabits):
    link = load_cluster(f"ethernet-{gigabits}g").topology.link
    assert (link.goodput, link.latency) == (gigabits * 125e6, 50e-6)


def test_unknown_preset_suggests_closest_name():
    with pytest.raises(UnknownNameError) as caught:
        load_cluster("ethernet-52g")
    assert (caught.value.kind, caught.value.given) == ("cluster preset", "ethernet-52g")
    assert {"ethernet-25g", "v100x8-25g"} <= set(caught.value.known)


def test_cluster_loads_from_path(tmp_path):
    file = tmp_path / "lab.toml"
    file.write_text(VALID_TOML, encoding="utf-8")
    assert load_cluster(file) == load_cluster(str(file)) == parse_cluster(VALID_TOML)
    with pytest.raises(ClusterError, match=r"cannot read .*absent\.toml"):
        load_cluster(tmp_path / "absent.toml")
    with pytest.raises(ClusterError, match="cannot read cluster file"):
        load_cluster(Path("absent"))


def test_invalid_toml_raises():
    with pytest.raises(ClusterError, match=r"lab\.toml .*TOML.*line 1"):
        parse_cluster("name = x", "lab.toml")


def test_unknown_key_error_gives_path_and_suggestion():
    assert single_parse_error(VALID_TOML.replace("source =", "memry = 1, source =").replace("memry = 1, ", "", 1)) == (
        "nodes[0].device.memry: unknown key (did you mean 'memory'?); "
        "known here: compute_capability, derating, efficiency_profile, flops, idle_power, l2_cache, "
        "launch_overhead, memory, "
        "memory_bandwidth, multiprocessors, name, power, source, sustained_fraction"
    )
    assert single_parse_error("sumary = 'x'\n" + VALID_TOML).startswith(
        "sumary: unknown key (did you mean 'summary'?); known here: arrival_rate, batch_split, collectives,"
    )
    assert single_parse_error(VALID_TOML.replace("latency", "mtuu = 1, latency")).startswith(
        "topology.link.mtuu: unknown key (did you mean 'mtu'?)"
    )
    assert single_parse_error(VALID_TOML + "core_latency = '1 us'").startswith(
        "topology.core_latency: unknown key; known here: intra_node, intra_node_pair_bandwidth, kind, link, "
        "link_per, nics"
    )


def test_bare_numbers_are_rejected_only_in_files():
    assert single_parse_error(VALID_TOML.replace('"50 us"', "50e-6")) == (
        'topology.link.latency: 5e-05 has no unit. Write a time as a string with a unit, like "50 us"; case matters.'
    )
    assert "topology.bandwidth[0][1]: 3 has no unit" in single_parse_error(MATRIX.replace('"1 Gbit/s"', "3"))
    data = parse_cluster(VALID_TOML).model_dump()
    assert Cluster.model_validate(data) == parse_cluster(VALID_TOML)


def test_all_problems_are_listed():
    text = VALID_TOML.replace('"25 Gbit/s"', '"25 GBps"').replace("count = 2", "count = 0").replace('name = "pair"', "")
    problems = parse_errors(text)
    assert [problem.split(":")[0] for problem in problems] == ["name", "nodes[0].count", "topology.link.bandwidth"]
    assert problems[0] == "name: missing; this key is required"
    assert problems[1].endswith(
        '0 is not a count; give an integer, 1 to 2,147,483,647, or "any" (as many as a run needs)'
    )
    assert "'GBps'" in problems[2] and "'GB/s'" in problems[2]


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (
            '"25 Gbit/s"',
            '"0 Gbit/s"',
            "topology.link.bandwidth: '0 Gbit/s'",
        ),
        ('"25 Gbit/s"', '"-1 Gbit/s"', "topology.link.bandwidth: '-1 Gbit/s' is negative"),
        ('"16 GiB"', '"0 B"', "nodes[0].device.memory: '0 B'"),
        (
            '"star"',
            '"starr"',
            "topology.kind: 'starr' is not a topology (did you mean 'star'?); give one of star, two_level",
        ),
        ('kind = "star"', "", "topology.kind: missing"),
        (
            "fp32 =",
            "fp23 =",
            "nodes[0].device.flops.fp23: 'fp23'",
        ),
        ('{ fp32 = "15.7 TFLOP/s" }', "{}", "nodes[0].device.flops: is empty"),
        ('"pair"', '"my pair"', "name: 'my pair'"),
        ("count = 2", "count = 2\ndevices_per_node = 0", "nodes[0].devices_per_node: input should be greater than 0"),
        (
            "count = 2",
            "count = 2\ndevices_per_node = 4",
            "topology.intra_node: missing",
        ),
        ('"50 us"', '"50 us", header = "40 B"', "topology.link: `header` and `framing`"),
        ('"50 us"', '"50 us", mtu = "52 B"', "topology.link: a header of 52 B"),
        ('"star"', '"two_level"\noversubscription = 2.0', "topology: `oversubscription` and `core_latency` need"),
        ("count = 2", 'count = 2\nname = "all"', "nodes[0].name: 'all' is taken"),
        (
            '"star"',
            '"star"\nnics = 2',
            "topology.nics: 2 NICs",
        ),
        ('"star"', '"star"\nnics = 1\nlink_per = "device"', 'topology: `nics` and `link_per = "device"` both set'),
        (
            '"star"',
            '"star"\nintra_node_pair_bandwidth = "25 GB/s"',
            "topology: `intra_node_pair_bandwidth` needs `intra_node`",
        ),
        ('"50 us"', '"50 us", transport = { name = "TCP" }', "topology.link.transport.source: missing"),
    ],
)
def test_invalid_value_is_reported(old, new, problem):
    assert single_parse_error(VALID_TOML.replace(old, new, 1)).startswith(problem)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('[["-", "1 Gbit/s"],', '[["-", "-"],', "topology: bandwidth[0][1] is an unreachable peer, zero bandwidth"),
        (
            '[["-", "1 Gbit/s"],',
            '[["1 bit/s", "1 Gbit/s"],',
            "topology: bandwidth[0][0] is on the diagonal",
        ),
        ('["4 ms", "-"]', '["4 ms"]', "topology: `latency` must be square"),
        (
            "count = 2",
            "count = 3",
            "topology.bandwidth: has 2 rows, but there are 3 nodes",
        ),
        (
            "count = 2",
            'count = "any"',
            'topology.bandwidth: has 2 rows, but there are any number of nodes (count = "any")',
        ),
    ],
)
def test_invalid_matrix_is_reported(old, new, problem):
    assert single_parse_error(MATRIX.replace(old, new, 1)).startswith(problem)


def test_empty_or_misplaced_node_groups_are_reported():
    assert single_parse_error(
        "nodes = []\n" + VALID_TOML.replace(VALID_TOML[VALID_TOML.index("[[nodes") : VALID_TOML.index("[topology")], "")
    ) == ("nodes: is empty; give at least one")
    group = VALID_TOML[VALID_TOML.index("[[nodes") : VALID_TOML.index("[topology")]
    twice = VALID_TOML.replace(group, group + group.replace("count", 'name = "node-1"\ncount'))
    assert single_parse_error(twice).startswith(
        "nodes[1].name: 'node-1' looks like the name of a node of another group"
    )
    any_first = VALID_TOML.replace(group, group.replace("2", '"any"', 1) + group.replace("count", 'name = "b"\ncount'))
    assert (
        single_parse_error(any_first)
        == 'nodes[0].count: only the last group may have "any" number of nodes; put it last'
    )


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (
            'nodes]]\nnode = "nod-1"',
            "overrides.nodes[0].node: unknown node 'nod-1'",
        ),
        ("nodes]]\nnode = 2", "overrides.nodes[0].node: unknown node '2'"),
        ("nodes]]\nnode = -1", "overrides.nodes[0].node: -1 "),
        ("nodes]]\nnode = 1\ndevice = 1", "overrides.nodes[0].device: there is no device 1"),
        ("nodes]]\nnode = 1\nspeed = 0", "overrides.nodes[0].speed: input should be greater than 0; given: 0"),
        (
            "pairs]]\npair = [0, 1]",
            "overrides.pairs: only a matrix",
        ),
        ('links]]\nnode = 0\nbandwidth = "0 B/s"', "overrides.links[0].bandwidth: '0 B/s'"),
        (
            "links]]\nnode = 0\ndirection = 'left'",
            "overrides.links[0].direction: 'left'",
        ),
        ("nodes]]\nnode = 0\ndevice = 0", "overrides.nodes[0]: changes nothing"),
        ("links]]\nnode = 0\ndirection = 'up'", "overrides.links[0]: changes nothing"),
    ],
)
def test_invalid_override_is_reported(text, problem):
    assert single_parse_error(f"{VALID_TOML}[[overrides.{text}").startswith(problem)


def test_invalid_pair_override_is_reported():
    assert single_parse_error(MATRIX + "[[overrides.pairs]]\npair = [0, 'node-0']").startswith(
        "overrides.pairs[0].pair: [0, 'node-0'] must be two different single nodes"
    )
    assert "two different" in single_parse_error(MATRIX + "[[overrides.pairs]]\npair = [0, 'node']")
    assert single_parse_error(MATRIX + "[[overrides.links]]\nnode = 0").startswith(
        "overrides.links: a matrix is given by pairs of nodes"
    )


POSITIVE = st.floats(min_value=1, max_value=1e9)  # within the range of every quantity
TIMES = st.just(0.0) | st.floats(min_value=1e-15, max_value=1e11)
TRANSPORTS = st.fixed_dictionaries(
    {"name": st.just("TCP"), "efficiency": st.floats(0.01, 1), "message_overhead": TIMES, "source": st.just("chosen")}
)
LINKS = st.one_of(
    st.fixed_dictionaries({"bandwidth": POSITIVE, "latency": TIMES}),
    st.fixed_dictionaries({"bandwidth": POSITIVE, "latency": TIMES, "mtu": st.integers(53, 9000)}),
    st.fixed_dictionaries({"bandwidth": POSITIVE, "latency": TIMES, "transport": TRANSPORTS}),
)
DEVICES = st.fixed_dictionaries(
    {
        "name": st.text(min_size=1),
        "source": st.text(min_size=1),
        "flops": st.dictionaries(st.sampled_from(["fp32", "bf16", "int8"]), POSITIVE, min_size=1),
        "memory": st.integers(1, 2**60),
        "memory_bandwidth": POSITIVE,
        "launch_overhead": TIMES,
        "power": st.none() | POSITIVE,
    }
)
NODE = st.sampled_from(["all", "node", "node-1", 0])
NODE_OVERRIDES = st.fixed_dictionaries(
    {"node": NODE, "speed": POSITIVE, "straggler": st.none() | st.just({"probability": 0.1, "factor": 3})}
)
LINK_OVERRIDES = st.fixed_dictionaries({"node": NODE, "bandwidth": POSITIVE, "direction": st.just("up")})


@st.composite
def clusters(draw):
    count = draw(st.sampled_from([2, 3, "any"]))
    per_node = draw(st.sampled_from([1, 8]))
    kinds = [{"kind": "star"}, {"kind": "two_level", "nodes_per_switch": 2, "oversubscription": 1.5}]
    several = {"nics": draw(st.sampled_from([None, 1])), "intra_node_pair_bandwidth": draw(st.none() | POSITIVE)}
    topology = draw(st.sampled_from(kinds)) | {"link": draw(LINKS), "intra_node": draw(LINKS)} | several
    link_overrides = draw(st.lists(LINK_OVERRIDES, max_size=2))
    if count != "any" and draw(st.booleans()):
        rows = [[None if i == j else draw(POSITIVE) for j in range(count)] for i in range(count)]
        topology = {"kind": "matrix", "bandwidth": rows, "latency": rows, "intra_node": draw(LINKS)}
        link_overrides = []
    nodes = [{"name": "node", "count": count, "device": draw(DEVICES), "devices_per_node": per_node}]
    nodes[0] |= {"power": draw(st.none() | POSITIVE)}
    overrides = {"nodes": draw(st.lists(NODE_OVERRIDES, max_size=2)), "links": link_overrides}
    return Cluster.model_validate(
        {"name": "c", "source": draw(st.text(min_size=1)), "nodes": nodes, "topology": topology, "overrides": overrides}
    )


@pytest.mark.extended
@settings(max_examples=50)
@given(clusters())
def test_dumped_clusters_load_back_equal(cluster):
    assert parse_cluster(dump_cluster(cluster)) == cluster
