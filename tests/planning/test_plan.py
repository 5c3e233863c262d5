"""`geartrain.plan`: the plan is a run that can be predicted, changed and trained."""

import json

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.common.options import Option
from tests.planning import builders


@pytest.fixture(scope="module")
def found():
    return gt.plan(workload="alexnet", cluster="ethernet-10g", workers=4, batch=128)


@pytest.mark.slow
def test_plan_converts_to_run(found):
    best = found.plan.best
    assert (found.run.workers, found.run.batch, found.run.strategy) == (best.ranks, 128, best.strategy)
    assert found.run.predict().step_time == best.analytical.step_time


@pytest.mark.extended
def test_plan_report_explains_choice(found, tmp_path):
    text = found.details()
    assert "ethernet-10g" in text and "How it was chosen" in text and "lemma" not in text
    assert len(found.records()) == 1 + len(found.plan.runners_up)
    saved = json.loads((found.save(tmp_path) / "plan.json").read_text())
    assert saved["strategy"] == str(found.run.strategy)


def test_invalid_or_infeasible_request_raises():
    with pytest.raises(ConfigurationError) as caught:
        gt.plan(workload="alexnet", min_efficiency=2)
    assert caught.value.options == (Option("min_efficiency", 2),)
    with pytest.raises(InsufficientMemoryError):
        gt.plan(workload="alexnet", cluster=builders.cluster(memory="64 MiB"), workers=2, batch=200)
