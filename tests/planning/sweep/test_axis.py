"""Tests for parsing `--vary KEY=VALUES`."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.planning.sweep.axis import check_axis, parse_sweep_axis
from geartrain.simulator.cluster import load_cluster


def test_positive_range_is_log_spaced():
    axis = parse_sweep_axis("links.bandwidth=1Gbit/s..100Gbit/s:5")
    assert (axis.key, axis.quantity, axis.is_log_scale, axis.is_integer) == ("links.bandwidth", "rate", True, False)
    assert axis.values == pytest.approx([1.25e8, 3.95285e8, 1.25e9, 3.95285e9, 1.25e10], rel=1e-6)
    assert (axis.values[0], axis.values[-1]) == (1.25e8, 1.25e10)
    assert [axis.format_value(value) for value in axis.values[::2]] == ["1 Gbit/s", "10 Gbit/s", "100 Gbit/s"]
    assert len(parse_sweep_axis("links.bandwidth=1Gbit/s..100Gbit/s").values) == 25


def test_range_from_zero_is_evenly_spaced():
    axis = parse_sweep_axis("links.latency=0us..1ms:5")
    assert axis.values == pytest.approx([0, 2.5e-4, 5e-4, 7.5e-4, 1e-3])
    assert not axis.is_log_scale


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("ranks=2..1024", (2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)),
        ("ranks=3..20", (3, 6, 12, 20)),
        ("ranks=1..5:5", (1, 2, 3, 5)),  # 1, 1.5, 2.2, 3.3, 5 as whole numbers
        ("batch=64,8,8", (8, 64)),
        ("device.flops=1..4:3", (1.0, 2.0, 4.0)),
        ("device.memory=8GiB,16GiB", (2**33, 2**34)),
        ("strategy.exchange=native,ring", ("native", "ring")),
        ("topology.link.bandwidth=1Gbit/s,2Gbit/s", (1.25e8, 2.5e8)),
    ],
)
def test_ranges_and_lists_are_parsed(text, values):
    parsed = parse_sweep_axis(text).values
    assert parsed == (pytest.approx(values) if isinstance(values[0], float) else values)


def test_values_are_formatted_as_strategy_options():
    axis = parse_sweep_axis("strategy.bucket_size=1MiB..4MiB:3")
    assert [axis.format_option(value) for value in axis.values] == ["1MiB", "2MiB", "4MiB"]
    assert parse_sweep_axis("strategy.period=1..4").format_option(4) == "4"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("links.bandwidth", "has no values"),
        ("rank=2..4", "did you mean 'ranks'"),
        ("links.bandwidth=1..100", "takes a bandwidth with its unit"),
        ("links.bandwidth=1ms..2ms", "takes a bandwidth with its unit"),
        ("links.bandwidth=1Gbit/s..100", "takes a bandwidth with its unit"),
        ("links.bandwidth=1GBps..2GBps", "unknown unit"),
        ("device.flops=1GFLOP/s..2GFLOP/s", "takes plain numbers"),
        ("links.bandwidth=10Gbit/s..1Gbit/s", "must be increasing"),
        ("links.bandwidth=1Gbit/s..2Gbit/s:1", "not a valid number of values"),
        ("ranks=0..4", "positive integers"),
        ("ranks=1.5,2", "positive integers"),
        ("strategy.period=1,two", "mixes numbers and words"),
        ("strategy.exchange=native..ring", "must be numbers"),
        ("links.bandwidth=fast,slow", "takes a bandwidth with its unit"),
        ("device.flops=fast,slow", "takes numbers"),
    ],
)
def test_invalid_axis_raises(text, message):
    with pytest.raises(ConfigurationError, match=message):
        parse_sweep_axis(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("topology.link.bandwidth=1,2", "takes a bandwidth with its unit"),
        ("topology.link.latency=1Gbit/s,2Gbit/s", "takes a time with its unit"),
        ("topology.link.mtuu=1,2", "has no key"),
        ("intra_node.bandwidth=1Gbit/s..2Gbit/s", "no intra-node links"),
    ],
)
def test_unknown_cluster_field_or_wrong_unit_raises(text, message):
    with pytest.raises(ConfigurationError, match=message):
        check_axis(parse_sweep_axis(text), load_cluster("ethernet-10g"))
