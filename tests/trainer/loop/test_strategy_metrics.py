"""Tests that a strategy's own metrics reach every report, with numbers from the generator that all ranks share."""

import csv
from dataclasses import dataclass

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.core import strategy_api as api
from geartrain.core.trace.run_files import to_jsonable
from geartrain.reports.loader import read_runs
from geartrain.reports.page import report_html
from tests.conformance.tasks import CurveFitTask

SIMULATED = {"workers": 2, "batch": 8, "cluster": "ethernet-10g"}


@dataclass(frozen=True, kw_only=True)
class Reporter(api.Strategy):
    """Logs a value that depends on the rank, and a shared random number."""

    name = "reporter"
    paper = gt.DDP.paper
    effect = "local"

    metric: str = "rank_plus_step"

    def attach(self, ctx, loop):
        return ReporterHooks(ctx, self.metric)


class ReporterHooks(api.StepHooks):
    saved = ("steps",)

    def __init__(self, ctx, metric):
        self.ctx = ctx
        self.metric = metric
        self.steps = 0

    def step_metrics(self):
        self.steps += 1
        draw = torch.rand((), generator=self.ctx.shared_rng(f"draw {self.steps}"))
        sign = 1 - 2 * self.ctx.rank
        return {self.metric: self.ctx.rank + self.steps, "draw": draw, "disagreement": sign * draw}


def train(steps, **options):
    return gt.train(CurveFitTask(), steps=steps, engine="simulated", **SIMULATED, **{"strategy": Reporter(), **options})


def test_shared_numbers_depend_on_the_step_and_the_seed_but_not_on_the_rank_or_a_resume(tmp_path):
    whole = train(4).quality.strategy_metrics
    assert set(whole["disagreement"].values()) == {0}
    assert len(set(whole["draw"].values())) == 4
    assert train(4, seed=1).quality.strategy_metrics["draw"] != whole["draw"]
    train(2, out=tmp_path)
    assert train(4, out=tmp_path, resume=True).quality.strategy_metrics == whole


def test_metrics_of_a_training_reach_callbacks_and_reports(tmp_path):
    logged = []
    result = train(3, out=tmp_path / "run", callbacks=logged.append, log_every=1)
    expected = {1: 1.5, 2: 2.5, 3: 3.5}
    assert result.as_json()["quality"]["strategy_metrics"]["rank_plus_step"] == to_jsonable(expected)
    assert {metrics.step: metrics.strategy_metrics["draw"] for metrics in logged} == result.quality.strategy_metrics[
        "draw"
    ]
    assert "rank_plus_step 3.50" in " ".join(str(result).split())
    assert "rank_plus_step" in result.to_html()
    assert read_runs([tmp_path / "run"], pytest.fail)[0].quality.strategy_metrics == result.quality.strategy_metrics
    gt.export(tmp_path / "run", to=f"csv:{tmp_path / 'tables'}")
    rows = csv.DictReader((tmp_path / "tables" / "steps.csv").read_text().splitlines())
    assert [float(row["strategy/rank_plus_step"]) for row in rows] == list(expected.values())


def test_metrics_of_a_comparison_reach_its_records_details_and_page(tmp_path):
    comparison = gt.compare(task=CurveFitTask(), strategies=[Reporter()], steps=3, jobs=1, out=tmp_path, **SIMULATED)
    assert comparison.records()[0]["strategy/rank_plus_step"] == 3.5
    assert any("rank_plus_step 3.50" in getattr(item, "text", "") for item in comparison.main_items(details=True))
    assert "Rank_plus_step" in report_html(read_runs([tmp_path], pytest.fail))


@pytest.mark.parametrize("name", ["loss", "time"])
def test_a_metric_cannot_replace_one_of_ours(name):
    with pytest.raises(StrategyError, match=name):
        train(1, strategy=Reporter(metric=name))
