"""Conformance tests for the strategies that need a special kind of task, such as a graph."""

import json

import pytest

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.core.task.evaluation import evaluate_metrics
from geartrain.strategies import STRATEGY_REGISTRY, general_strategies, parse
from tests.conformance.cases import SPECIALIZED_TASKS, strategy_variants
from tests.tiers import matrix_case

NAMES = [name for name in STRATEGY_REGISTRY if name not in general_strategies()]
VARIANTS = [text for name in NAMES for text in strategy_variants(name)]
SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g"}


def task_for(text):
    return SPECIALIZED_TASKS[parse(text).name]()


@pytest.mark.extended
@pytest.mark.parametrize("text", VARIANTS)
def test_check_passes(text):
    report = gt.check_strategies(task_for(text), strategies=text, workers=3, steps=4)
    # `check` has no known result for these rules. Their papers' tests compare them with plain loops.
    is_open = text in ("hybridsgd", "symsgd", "manycore_snn:max_activity=0.1")
    assert report.status == ("unverified" if is_open else "passed"), str(report)


@pytest.mark.parametrize("name", NAMES)
def test_unsuitable_partners_are_rejected(name):
    task = task_for(name)
    with pytest.raises(StrategyError, match=f"{name} needs {task.kind.description}"):
        gt.train("digits", strategy=name, workers=2, steps=1)
    with pytest.raises(StrategyError, match=f"{name} needs {task.kind.description}"):
        gt.Run(workload="alexnet", strategy=name, workers=2)
    assert gt.check_strategies("digits", strategies=name).status == "rejected"
    if task.kind.exclusive:
        with pytest.raises(StrategyError, match=f"fsdp cannot train .*{task.kind.strategies[0]}"):
            gt.compare(task=task, strategies="fsdp")


@pytest.mark.parametrize("name", NAMES)
def test_train_returns_the_evaluated_model_and_resumes(name, tmp_path):
    task = task_for(name)
    options = {"strategy": name, "workers": 2, "batch": 16, "out": tmp_path, **SIMULATED}
    gt.train(task, steps=2, **options)
    result = gt.train(task, steps=4, evaluate_every=1, resume=True, **options)
    assert result.resumed_from == 2
    assert evaluate_metrics(task, result.model) == pytest.approx(result.quality.metrics, rel=1e-5)


@pytest.mark.extended
# CI takes a task whose strategies are all specialized, and one that also lists `ddp`.
@pytest.mark.parametrize("name", [matrix_case(name, in_ci=name in ("hybridsgd", "cached_gear")) for name in NAMES])
def test_compare_defaults_to_the_strategies_of_the_task(name, tmp_path):
    task = task_for(name)
    comparison = gt.compare(task=task, cluster="ethernet-10g", workers=2, steps=3, out=tmp_path, jobs=1)
    assert not comparison.failed and not comparison.baseline_failed
    rows = json.loads(json.dumps(comparison.records()))
    assert tuple(row["strategy"] for row in rows) == task.kind.strategies


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.parametrize("text", VARIANTS)
def test_real_engine_matches_simulation(text):
    if parse(text).effect == "asynchronous":
        pytest.skip("its result depends on timing")
    options = {"strategy": text, "workers": 2, "batch": 16, "steps": 6}
    real = gt.train(task_for(text), **options)
    assert real.quality.losses == pytest.approx(
        gt.train(task_for(text), **options, **SIMULATED).quality.losses, rel=1e-4
    )
