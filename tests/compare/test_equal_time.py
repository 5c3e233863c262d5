"""All strategies get equal time, batch sizes are tuned, and no verdict rests on a run that was cut short."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import pytest
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, OneCycleLR, SequentialLR, StepLR

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.compare.compare import build_grid
from geartrain.compare.runner import run_grid
from geartrain.compare.targets import end_of_schedule
from geartrain.reports.loader import read_runs
from geartrain.reports.ranking import rank_runs
from geartrain.reports.verdict import StopCause
from geartrain.trainer.loop.early_stopping import ReachedTarget
from geartrain.trainer.run.options import RunOptions
from tests.compare.fakes import FakeEngine, FakeLossyStrategy, FakeTimedStrategy, RecordingProgress, grid
from tests.compare.test_targets import compare, make_task

EXACT = FakeTimedStrategy(time=8.0)
CHEAP = FakeLossyStrategy(time=1.0)
ALONE = FakeTimedStrategy(time=4.0, comm=0.0)


def engine_that_needs(steps_by_strategy, interrupt_at=None):
    """Return an engine on which each strategy reaches the target after its steps, or a function of the trainer."""

    def reach(trainer, workers, record):
        if len(engine.calls) == interrupt_at:
            raise KeyboardInterrupt
        steps = steps_by_strategy.get(trainer.strategy, 10**9)
        if callable(steps):
            steps = steps(trainer)
        record.logs[0].steps[0].values["loss"] += trainer.seed  # seeds that train alike would count as one
        if trainer.targets and steps <= trainer.steps:
            time = steps * trainer.strategy.time
            reached = ReachedTarget(time=time, steps=steps, evaluated_step=steps - 1, by_final_model=False)
            evaluations = [(0, {"accuracy": 0.1}), (steps - 1, {"accuracy": 0.9})]
            record.results[0] = replace(record.results[0], reached=reached, evaluations=evaluations)

    engine = FakeEngine(reach)
    return engine


def race(needs, *, interrupt_at=None, **values):
    defaults = {"strategies": (EXACT, CHEAP), "baseline": ALONE, "steps": 10, "evaluate_every": 1, "target_metric": 0.9}
    return run_grid(grid(engine=engine_that_needs(needs, interrupt_at), **defaults | values), RecordingProgress())


def test_cheap_steps_continue_and_win():
    (verdict,) = race({EXACT: 10, CHEAP: 20}, seeds=(0, 1)).verdicts
    assert (verdict.winner, verdict.leader.time_to_target.mean) == (str(CHEAP), 20)


def test_cheap_steps_stop_when_they_have_lost():
    comparison = race({EXACT: 5}, seeds=(0, 1))
    assert comparison.verdicts[0].winner == str(EXACT)
    assert [40 < run.learning_time < 50 for run in comparison.results[2:]] == [True, True]
    assert "more than 47 s" in repr(comparison)


def test_fast_seeds_leave_their_time_to_a_slow_one():
    comparison = race({EXACT: 4, CHEAP: lambda trainer: 50 if trainer.seed else 2}, seeds=(0, 1))
    assert comparison.verdicts[0].scope.ranked == (str(CHEAP), str(EXACT))


def test_all_get_the_time_of_the_slowest_until_one_reaches_the_target():
    assert race({CHEAP: 70}).results[1].timing.time_to_target == 70
    missed = race({})
    assert (missed.verdicts[0].outcome, missed.verdicts[0].beats_one_worker) == ("no winner", None)
    assert [80 <= run.learning_time < 90 for run in missed.results] == [True, True]


@pytest.mark.parametrize("needs", [{EXACT: 10}, {}], ids=["reached", "missed"])
@pytest.mark.parametrize(
    ("schedule_steps", "steps", "cause"), [(None, 100, StopCause.STEP_LIMIT), (30, 30, StopCause.END_OF_SCHEDULE)]
)
def test_run_that_a_bound_cuts_short_leaves_the_verdict_open(needs, schedule_steps, steps, cause):
    very_cheap = FakeLossyStrategy(time=0.008, comm=0.0)
    comparison = race(needs, strategies=(EXACT, very_cheap), schedule_steps=schedule_steps)
    (verdict,) = comparison.verdicts
    assert comparison.results[1].steps == steps
    assert (verdict.outcome, verdict.beats_one_worker, verdict.speedup) == ("not checked", None, None)
    assert verdict.scope.cut_short == (str(very_cheap),)
    reason = verdict.doubt if needs else verdict.missed_target
    assert reason.stop.cause is cause


def test_run_that_was_cut_short_after_one_workers_time_cannot_make_workers_faster():
    (verdict,) = race({EXACT: 10, ALONE: 10}, schedule_steps=50, one_worker_budget=1).verdicts
    assert (verdict.outcome, verdict.trails_one_worker, verdict.speedup) == ("not checked", True, None)


def test_steps_after_the_end_of_the_schedule_do_not_count():
    (verdict,) = race({EXACT: 1}, schedule_steps=3).verdicts
    assert verdict.scope.cut_short == (str(CHEAP),)


def test_learning_rates_that_have_lost_stop_early():
    def steps(trainer):
        return 4 if trainer.task.lr_scale == 1 else 90

    comparison = race({EXACT: steps}, strategies=(EXACT,), steps=100, lr_scales=(0.5, 1, 2))
    assert [run.setup.max_steps for run in comparison.results] == [6, 100, 6]
    assert comparison.verdicts[0].warnings == ()


def outcome(comparison):
    runs = [*comparison.results, *comparison.one_worker_results]
    return [(run.setup.label, run.setup.max_steps, run.timing.time_to_target) for run in runs], comparison.verdicts


@pytest.mark.slow
def test_results_do_not_depend_on_an_interruption_or_on_jobs(tmp_path):
    needs = {CHEAP: lambda trainer: round(30 / min(trainer.task.lr_scale, 2)), ALONE: 3}
    options = {"lr_scales": (0.5, 1), "arguments": {"lr_scales": [0.5, 1]}, "one_worker_budget": 1}
    whole = race(needs, **options)
    assert outcome(race(needs, processes=2, **options)) == outcome(whole)
    for call in range(2, len(whole.grid.engines.engine.calls) + 1):
        out = tmp_path / str(call)
        interrupted = race(needs, interrupt_at=call, out=out, **options)
        assert interrupted.interrupted and interrupted.verdicts[0].beats_one_worker in (
            None,
            whole.verdicts[0].beats_one_worker,
        )
        assert outcome(race(needs, out=out, resume=True, **options)) == outcome(whole)


def test_interrupted_extension_gives_no_verdict_and_resumes(tmp_path):
    needs = {EXACT: 10, CHEAP: 20}
    (verdict,) = race(needs, interrupt_at=4, out=tmp_path, one_worker_budget=1).verdicts
    assert (verdict.beats_one_worker, verdict.scope.cut_short) == (None, (str(CHEAP),))
    assert outcome(race(needs, out=tmp_path, resume=True)) == outcome(race(needs))


@pytest.mark.parametrize(
    ("scheduler", "end"),
    [
        (None, None),
        (lambda optimizer: StepLR(optimizer, 5), None),
        (lambda optimizer: CosineAnnealingLR(optimizer, 30), 30),
        (lambda optimizer: CosineAnnealingLR(optimizer, 4), None),  # the user asks for steps in which it rises again
        (lambda optimizer: LambdaLR(optimizer, lambda step: max(0.0, 1 - step / 25)), 25),
        (lambda optimizer: SequentialLR(optimizer, [LambdaLR(optimizer, lambda step: float(step < 7))], []), 7),
        (lambda optimizer: OneCycleLR(optimizer, 0.1, total_steps=12), 12),
    ],
)
def test_end_of_the_schedule_is_found(scheduler, end):
    assert end_of_schedule(make_task(lr_scheduler=scheduler), 10, 100) == end


# --- real training ---

SLOW = {"cluster": "ethernet-10m", "target_loss": 0.7, "evaluate_every": 4}
STRATEGIES = ["ddp", "local_sgd:period=4"]


@pytest.mark.extended
@pytest.mark.parametrize("checkpoint_every", [0, 4])
def test_extended_run_equals_one_that_had_the_steps_from_the_start(checkpoint_every, tmp_path):
    (expected,) = compare(STRATEGIES[1], steps=100, **SLOW).results
    assert expected.quality.steps_to_target > 8
    with ThreadPoolExecutor(1) as executor:
        options = {"out": tmp_path, "checkpoint_every": checkpoint_every, "executor": executor, "jobs": None}
        extended = compare(STRATEGIES, steps=8, **SLOW, **options).results[1]
    assert extended.resumed_from == (8 if checkpoint_every else None)
    assert extended.timing.time_to_target == pytest.approx(expected.timing.time_to_target, rel=0.02)


@pytest.mark.extended
def test_extended_run_is_trained_once_for_all_networks():
    results = compare(STRATEGIES, steps=8, **SLOW | {"cluster": "ethernet-10m,ethernet-100g"}).results
    slow, fast = (run for run in results if not run.is_exact)
    assert fast.timing.trained_on == "ethernet-10m" and fast.quality.steps_to_target == slow.quality.steps_to_target > 8


@pytest.mark.extended
def test_each_strategy_is_shown_at_its_best_batch(tmp_path):
    options = {"steps": 60, "batch": [4, 64], "out": tmp_path, **SLOW}
    comparison = compare("ddp", **options)
    (verdict,) = comparison.verdicts
    times = {}
    for batch in options["batch"]:
        (run,) = compare("ddp", batch=batch, steps=60, **SLOW).results
        times[batch] = run.timing.time_to_target
    (entry,) = verdict.ranking
    assert entry.batch == min(times, key=times.get)
    assert entry.least_time_to_target == pytest.approx(times[entry.batch])
    assert [row["batch"] for row in comparison.records() if row["selected"]] == [verdict.ranking[0].batch]
    assert rank_runs(read_runs([tmp_path])) == comparison.verdicts
    resumed = compare("ddp", resume=True, **options)
    assert all(run.from_cache for run in resumed.results)


@pytest.mark.parametrize("batch", [[8, 16], []])
def test_batch_sizes_without_a_target_are_refused(batch):
    with pytest.raises(ConfigurationError, match="batch"):
        compare("ddp", batch=batch)


def test_explicit_runs_keep_their_own_batch_and_learning_rate():
    common = {"task": make_task(), "cluster": "ethernet-1g"}
    runs = [gt.Run(strategy="single", workers=1, batch=8, **common), gt.Run(workers=2, batch=16, **common)]
    options = RunOptions(steps=40, target_loss=0.7, progress=False)
    listed = build_grid(runs, options, [5], (), 1, follow_schedule=False, runs_here=True, run_lr_scales=[0.5, 2.0])
    with closing(listed.engines):
        listed.check()
        comparison = run_grid(listed, RecordingProgress())
    rows = [line.split()[:4] for line in repr(comparison).splitlines()]
    assert ["single", "1", "8", "0.5"] in rows and ["ddp", "2", "16", "2"] in rows
