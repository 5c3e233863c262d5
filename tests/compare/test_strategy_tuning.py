"""The leading strategies are tuned like the one worker that they are compared with, for half as much again."""

import json
import math
import shutil
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import geartrain as gt
from geartrain.common.errors import NonFiniteLossError
from geartrain.compare.runner import run_grid
from geartrain.compare.trials.costs import TrialCosts
from geartrain.core.results.run_result import ONE_WORKER, TUNED_SUFFIX
from geartrain.core.trace.run_files import checksummed_json
from geartrain.reports.loader import read_runs
from geartrain.reports.ranking import rank_runs
from geartrain.reports.verdict import ScalingKind
from geartrain.reports.verdict_text import render_verdict
from geartrain.trainer.loop.early_stopping import ReachedTarget
from tests.compare.fakes import FakeEngine, FakeTimedStrategy, RecordingProgress, fake_record, grid
from tests.compare.test_one_worker import boards, steps_alone
from tests.compare.test_targets import compare


class SameLearning(FakeEngine):
    """All need the steps of `steps_alone`. A step takes the strategy's time, and 1 s per 16 samples of a worker."""

    def __init__(self, needs=steps_alone, interrupt_at=None):
        super().__init__()
        self.needs = needs
        self.interrupt_at = interrupt_at

    def run(self, main, cluster, *, workers, services=(), seed=0, meta=False):
        self.calls.append((workers, main.batch))
        if len(self.calls) == self.interrupt_at:
            raise KeyboardInterrupt
        overhead = main.strategy.time if workers > 1 else 1
        step = FakeTimedStrategy(time=overhead + main.batch / workers / 16, comm=overhead - 1, nbytes=0)
        steps = self.needs(main.batch, getattr(main.task, "lr_scale", 1), main.seed) if main.targets else math.inf
        record = fake_record(replace(main, strategy=step, steps=min(steps, main.steps)), workers, services)
        if steps <= main.steps:
            reached = ReachedTarget(time=steps * step.time, steps=steps, evaluated_step=steps - 1, by_final_model=False)
            evaluations = [(0, {"accuracy": 0.1}), (steps - 1, {"accuracy": 0.9})]
            record.results[0] = replace(record.results[0], reached=reached, evaluations=evaluations)
        return record


def race(*overheads, engine=None, **values):
    defaults = {
        "strategies": [FakeTimedStrategy(time=time) for time in overheads],
        "workers": [4],
        "batch": 256,
        "steps": 50,
        "seeds": (0, 1),
        "target_metric": 0.9,
        "one_worker_budget": 20,
    }
    return run_grid(grid(engine=engine or SameLearning(), **defaults | values), RecordingProgress())


def test_strategy_that_loses_as_given_wins_when_both_are_tuned():
    comparison = race(1)
    (verdict,) = comparison.verdicts
    (tuned,) = verdict.tuned
    assert verdict.leader.time_to_target.mean == 42 * 5 > verdict.one_worker.least_time_to_target == 80
    assert (tuned.least_time_to_target, tuned.lr_scale, len(tuned.runs)) == (50, 0.5, 2)
    assert verdict.speedup == pytest.approx(80 / 50) and all(item.is_complete for item in verdict.tuning)
    assert {run.setup.batch for run in comparison.results} == {256}
    text = str(render_verdict(verdict))
    assert text.startswith("As given, ") and f"With a batch of {tuned.batch} and 0.5 times the learning rate" in text
    assert "were tuned for one worker (" in text


def test_first_trial_has_the_best_setting_of_one_worker():
    first = next(run for run in race(1).trials if run.setup.workers > 1)
    assert (first.setup.batch, first.setup.lr_scale) == (16, 0.5)


def test_workers_are_no_faster_only_after_their_tuning_has_ended(tmp_path):
    (verdict,) = race(8, one_worker_budget=1, out=tmp_path).verdicts
    assert (verdict.scaling.kind, verdict.beats_one_worker) == (ScalingKind.UNTUNED_IS_NO_FASTER, None)
    assert render_verdict(verdict).headline.startswith("So far, one worker is")
    assert "not fully tuned; raise" in render_verdict(verdict).headline
    assert f"{verdict.leader.strategy} (" in str(render_verdict(verdict)).partition("only in part for ")[2]

    resumed = race(8, out=tmp_path, resume=True)
    (verdict,) = resumed.verdicts
    assert (verdict.beats_one_worker, verdict.speedup) == (False, pytest.approx(80 / (25 * 9)))
    assert render_verdict(verdict).headline.startswith("4 workers are no faster than one")
    assert rank_runs(read_runs([tmp_path])) == resumed.verdicts


def test_only_leading_strategies_are_tuned_and_the_others_are_named():
    (verdict,) = race(1, 2, 30).verdicts
    first, second, last = verdict.scope.ranked
    assert [item.strategy for item in verdict.tuning] == [ONE_WORKER, first, second]
    assert str(render_verdict(verdict)).count(f"Not tuned: {last}.") == 1


def test_settings_of_the_user_are_not_tried_again():
    comparison = race(1, lr_scales=(0.25, 0.5, 1))
    assert all(run.setup.batch != 256 for run in comparison.trials if run.setup.workers > 1)
    assert comparison.verdicts[0].speedup == pytest.approx(80 / 50)


def test_diverging_trial_is_no_failure():
    def needs(batch, lr_scale, seed):
        if batch < 256 and lr_scale > 0.5:
            raise NonFiniteLossError("the loss is NaN")
        return steps_alone(batch, lr_scale, seed)

    comparison = race(1, engine=SameLearning(needs))
    assert any(run.diverged and run.setup.workers > 1 for run in comparison.trials)
    assert not comparison.failed and not comparison.failure_messages()


def test_interrupted_trial_resumes(tmp_path):
    engine = SameLearning()
    whole = race(1, engine=engine)
    interrupted = race(1, engine=SameLearning(interrupt_at=len(engine.calls) - 2), out=tmp_path)
    assert interrupted.interrupted and rank_runs(read_runs([tmp_path])) == interrupted.verdicts
    assert race(1, out=tmp_path, resume=True).verdicts == whole.verdicts


def test_folder_that_tuned_only_one_worker_keeps_its_trials(tmp_path):
    whole = race(1, out=tmp_path)
    saved = json.loads((tmp_path / "grid.json").read_text())
    trials = [trial for trial in saved.pop("trials") if trial.pop("workers") == 1]
    runs = {name: setup for name, setup in saved["runs"].items() if "tuned" not in name}
    old = {key: value for key, value in saved.items() if key != "checksum"}
    (tmp_path / "grid.json").write_bytes(
        checksummed_json(old | {"format": 4, "one_worker_trials": trials, "runs": runs})
    )
    for folder in tmp_path.glob("*tuned*"):
        shutil.rmtree(folder)

    engine = SameLearning()
    assert race(1, engine=engine, out=tmp_path, resume=True).verdicts == whole.verdicts
    assert {workers for workers, _ in engine.calls} == {4}


@pytest.mark.extended
@settings(max_examples=10, deadline=None, derandomize=True)
@given(
    overheads=st.lists(st.sampled_from([1, 1.5, 2, 8]), min_size=1, max_size=3, unique=True),
    batch=st.sampled_from([4, 64, 1024]),
    num_seeds=st.integers(1, 3),
    steps=st.sampled_from([20, 200]),
    clusters=st.sampled_from([("ethernet-1g",), ("ethernet-1g", "ethernet-10g")]),
)
def test_default_tuning_adds_at_most_half_and_claims_nothing_false(overheads, batch, num_seeds, steps, clusters):
    def needs(batch, lr_scale, seed):
        return round(steps_alone(batch, lr_scale, seed) * (1 + seed / 10))

    values = {"batch": batch, "seeds": range(num_seeds), "steps": steps, "clusters": clusters}
    comparison = race(*overheads, engine=SameLearning(needs), one_worker_budget=1, **values)
    cost = TrialCosts(comparison.grid, {}).of_run
    added = sum(cost(run) for run in comparison.trials if run.setup.workers > 1)
    assert added <= 0.5 * sum(cost(run) for run in (*comparison.results, *comparison.one_worker_results))
    if min(overheads) <= 1.5:  # 4 workers win at their best setting
        assert all(verdict.beats_one_worker is not False for verdict in comparison.verdicts)


@pytest.mark.extended
def test_real_training_is_tuned_and_every_figure_shows_it(tmp_path):
    options = {"cluster": boards(tmp_path), "seeds": 2, "workers": 4, "target_loss": 0.7}
    lines = []
    comparison = compare(
        "ddp",
        batch=512,
        one_worker_budget=1,
        out=tmp_path / "out",
        progress=lambda at: lines.append(at.text),
        **options,
    )
    (verdict,) = comparison.verdicts
    (tuned,) = verdict.tuned
    assert verdict.leader.time_to_target.mean > verdict.one_worker.least_time_to_target > tuned.least_time_to_target
    assert "no faster" not in str(comparison)

    losses = [float(line.split("eval loss ")[1].split()[0]) for line in lines if "target reached" in line]
    assert losses and max(losses) <= 0.7
    assert f"ddp{TUNED_SUFFIX}" in comparison.plot().chart.to_json()
    figures = gt.write_report(tmp_path / "out").read_text().partition("Run details")[0].split("<figure")[1:]
    assert figures and all(f"ddp{TUNED_SUFFIX}" in figure.partition("</figure>")[0] for figure in figures)
