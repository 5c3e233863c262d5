"""Tests of the experiment on GossipFL, and of its record."""

import pytest

from geartrain.papers.catalog import load_experiment, recorded_result


def test_gossipfl_is_compared_with_the_authors_fedavg():
    findings = recorded_result("gossipfl").findings
    steps = {row[0]: row[1] for row in findings.tables[0].rows}
    fedavg = load_experiment("gossipfl").RECIPE.methods["FedAvg"]
    assert (fedavg.task.momentum, fedavg.workers, fedavg.task.num_clients) == (0, 7, 14)
    assert (fedavg.task.lr, fedavg.is_tuned) == (0.05, False)
    # FedAvg sends the model once in 86 steps, and GossipFL a hundredth of it in each.
    saving = (int(steps["FedAvg"]) / 86) / (int(steps["GossipFL"]) / 100)
    assert findings.others[0].value == pytest.approx(saving, rel=0.02)
