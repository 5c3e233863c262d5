"""Tests of the provenance and measurement sections of cluster files."""

import pytest

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster import (
    Cluster,
    bus_bandwidth_factor,
    dump_cluster,
    find_provenance,
    load_cluster,
    parse_cluster,
)
from geartrain.simulator.cluster.measurements import CollectiveTime, Measurements

VALID_TOML = dump_cluster(load_cluster("ethernet-10g"))


def with_origins(*lines):
    return VALID_TOML + "\n[origins]\n" + "\n".join(lines) + "\n"


@pytest.mark.parametrize("text", ["measured", "measured: today, 20 repeats", "given by a data sheet", "default: 50 us"])
def test_origin_with_valid_prefix_round_trips(text):
    cluster = parse_cluster(with_origins(f'"topology.link.bandwidth" = "{text}"'))
    assert cluster.origins == {"topology.link.bandwidth": text}
    assert parse_cluster(dump_cluster(cluster)) == cluster


@pytest.mark.parametrize("text", ["", "chosen", "measuredly", "Measured: x", "from a data sheet, measured"])
def test_origin_without_valid_prefix_raises(text):
    with pytest.raises(ClusterError, match="measured, given or default"):
        parse_cluster(with_origins(f'"topology.link.bandwidth" = "{text}"'))


def test_misspelled_origin_prefix_gets_suggestion():
    with pytest.raises(ClusterError, match="did you mean 'measured'"):
        parse_cluster(with_origins('"topology.link.bandwidth" = "mesured: x"'))


@pytest.mark.parametrize(
    ("key", "near"),
    [
        ("topology.link.bandwith", "'topology.link.bandwidth'"),
        ("nodes[1].device.flops.fp32", r"'nodes\[0\].device.flops.fp32'"),
        ("node[0].count", r"'nodes\[0\].count'"),
    ],
)
def test_origin_of_unknown_key_raises(key, near):
    with pytest.raises(ClusterError, match=rf"did you mean {near}\?"):
        parse_cluster(with_origins(f'"{key}" = "given"'))


def test_other_errors_take_precedence_over_origin_errors():
    broken = with_origins('"overrides.links[0]" = "given"') + '\n[[overrides.links]]\nnode = "node-0"\n'
    with pytest.raises(ClusterError, match="changes nothing") as error:
        parse_cluster(broken)
    assert "origins" not in str(error.value)


def test_key_inherits_origin_of_its_table():
    origins = {"topology": "given", "topology.bandwidth": "measured", "topology.bandwidth[0][1]": "default"}
    assert find_provenance("topology.bandwidth[0][1]", origins) == "default"
    assert find_provenance("topology.bandwidth[1][0]", origins) == "measured"
    assert find_provenance("topology.latency[0][1]", origins) == "given"
    assert find_provenance("nodes[0].count", origins) is None


@pytest.mark.parametrize(
    ("kind", "ranks", "factor"),
    [
        ("all_reduce", 2, 1.0),
        ("all_reduce", 8, 1.75),
        ("broadcast", 8, 1.0),
        ("reduce", 8, 1.0),
        ("all_gather", 8, 0.875),
        ("reduce_scatter", 4, 0.75),
        ("all_to_all", 4, 0.75),
    ],
)
def test_bus_bandwidth_uses_bus_factor(kind, ranks, factor):
    assert bus_bandwidth_factor(kind, ranks) == factor
    took = CollectiveTime(kind=kind, size=1000, time=2.0, min_time=1.0)
    assert took.algorithm_bandwidth() == 500
    assert took.bus_bandwidth(ranks) == 500 * factor


def test_measurements_round_trip_and_can_be_queried():
    took = CollectiveTime(kind="all_reduce", size=1024, time=1e-3, min_time=5e-4)
    measured = Measurements(ranks=2, backend="gloo", reduction_bandwidth=1e9, collectives=(took,))
    cluster = Cluster.model_validate({**parse_cluster(VALID_TOML).model_dump(), "measured": measured.model_dump()})
    again = parse_cluster(dump_cluster(cluster))
    assert again == cluster and hash(again) == hash(cluster)
    assert again.measured.collective_seconds("all_reduce", 1024) == 1e-3
    assert again.measured.collective_seconds("all_reduce", 2048) is None


def test_unknown_measurement_key_raises():
    text = VALID_TOML + '\n[measured]\nranks = 2\nbackend = "gloo"\nreductionbandwidth = "1 GB/s"\n'
    with pytest.raises(ClusterError, match=r"measured\.reductionbandwidth: .*'reduction_bandwidth'"):
        parse_cluster(text)
