"""Tests of the simulated lemmas against the planner's formulas and hand calculations."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.papers.studies import server_scaling
from geartrain.papers.studies.server_scaling import (
    fewest_servers,
    parameter_bytes,
    simulated_round_time,
    simulated_scaling_efficiency,
    simulated_speedup,
)
from geartrain.planning import scaling_bounds


@pytest.mark.parametrize("devices", [1, 2, 5])
@pytest.mark.parametrize("overhead", [0.0, 0.25])
def test_simulated_speedup_matches_lemma_1(devices, overhead):
    hand = (1 + overhead) / (1 / devices + overhead)
    assert simulated_speedup(devices=devices, overhead=overhead) == pytest.approx(hand, rel=1e-9)
    assert simulated_scaling_efficiency(devices=devices, overhead=overhead) == pytest.approx(hand / devices, rel=1e-9)
    assert scaling_bounds.amdahl_speedup(devices, overhead) == pytest.approx(hand, rel=1e-12)


def test_simulated_server_count_matches_lemma_2(monkeypatch):
    size = 4_000_000 * 4
    monkeypatch.setattr(server_scaling, "parameter_bytes", lambda workload: float(size))
    given = {"workload": "made", "workers": 3, "bandwidth": 1e8}
    for count in (1, 2, 3):
        hand = 2 * size * 3 / (count * 1e8)
        assert simulated_round_time(servers=count, compute=0.0, **given) == pytest.approx(hand, rel=1e-6)
        assert simulated_round_time(servers=count, compute=0.4, **given) == pytest.approx(max(0.4, hand), rel=1e-6)
    for compute in (0.35, 0.5, 1.0):
        assert fewest_servers(compute=compute, **given) == scaling_bounds.min_parameter_servers(size, 3, 1e8, compute)
    with pytest.raises(ConfigurationError, match="network-bound"):
        fewest_servers(compute=0.1, **given)


def test_parameter_bytes_of_resnet18():
    assert parameter_bytes(workload="resnet18") == 4 * 11_689_512
