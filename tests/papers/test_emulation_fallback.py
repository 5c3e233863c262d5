"""An experiment that emulates a network must finish where that is not possible."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.papers.catalog import run_experiment
from geartrain.papers.shared.lab import Lab
from geartrain.simulator.emulated import supervisor_client


class SmallLab(Lab):
    def pick(self, *, short, default):
        return short


def test_ps_p2p_ring_says_that_the_emulation_did_not_run(monkeypatch):
    def refuse(modules):
        raise ConfigurationError("no namespaces")

    monkeypatch.setattr(supervisor_client, "get_network_supervisor", refuse)
    result = run_experiment("ps-p2p-ring", SmallLab("default"))
    findings = result.findings
    assert findings.others[-1].value is None and "no namespaces" in findings.others[-1].note
    assert (findings.basis, findings.headline.seeds, len(findings.plots)) == ("predicted", 0, 1)
    assert findings.headline.value == pytest.approx(4, rel=0.01)  # A server moves 4 models, and a ring of two 1.
