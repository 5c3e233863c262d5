"""Recipes: the search for learning rates, saved runs, and the training itself."""

import math
from dataclasses import replace

import pytest
import torch

from geartrain.common.errors import RunError
from geartrain.core.task.definition import Task
from geartrain.papers.shared.image_task import Decay, ImageClassifier, ImageTask
from geartrain.papers.shared.lab import Lab, TrainedRuns, TrainingJob
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.tasks.registry import get_task
from tests.run_results import make_result

RECIPE = PaperRecipe(
    title="test",
    task=ImageTask(),
    samples=3200,
    workers=4,
    batch=32,
    methods={"exact": EXACT},
    sources=Sources(figures="none"),
)


class FormulaLab(Lab):
    """Replaces training by a loss that is lowest at the scale `best`."""

    def __init__(self, best=1.0, diverges=lambda scale, seed: False, length="default", **options):
        super().__init__(length, **options)
        self.best = best
        self.diverges = diverges
        self.jobs = []
        self.probe_loss = 1.0

    def fingerprint(self, job, strategy):
        return {"loss": self.probe_loss}

    def train(self, job, strategy, seed):
        self.jobs.append(job)
        scale = job.lr_scale
        run = make_result(strategy=strategy, seed=seed, steps=job.steps, batch=job.batch, lower_is_better=("loss",))
        if self.diverges(scale, seed):
            return TrainedRuns([run.replace(diverged=True)])
        # Halfway through, a quarter of that scale is ahead.
        halfway = {"loss": 1 + abs(math.log2(4 * scale / self.best))}
        final = {"loss": abs(math.log2(scale / self.best)) / 10}
        return TrainedRuns([run.with_quality(metrics=final, evaluations={job.steps // 2: halfway})])


def scales_and_seeds(lab, recipe=RECIPE):
    return [(run.setup.lr_scale, run.setup.seed) for run in run_recipe(lab, recipe).runs["exact"].runs]


@pytest.mark.parametrize("best", [1 / 64, 0.5, 1, 2, 256])
def test_best_rate_is_inside_the_search_and_gets_three_seeds(best):
    lab = FormulaLab(best, diverges=lambda scale, seed: scale > 2 * best)
    assert scales_and_seeds(lab) == [(best, 0), (best, 1), (best, 2)]
    assert {best / 2, best * 2} <= {job.lr_scale for job in lab.jobs}
    rerun = FormulaLab(lr_scales=lab.lr_scales)
    assert scales_and_seeds(rerun) == [(best, 0), (best, 1), (best, 2)] and len(rerun.jobs) == 3


def test_a_target_decides_before_the_final_metric():
    outcome = run_recipe(FormulaLab(), replace(RECIPE, target=1.0))
    assert (outcome.runs["exact"].lr_scale, outcome.steps("exact")) == (0.25, [50, 50, 50])


def test_a_rate_at_which_a_later_seed_diverges_is_ruled_out():
    assert scales_and_seeds(FormulaLab(diverges=lambda scale, seed: scale >= 1 and seed == 2))[0] == (0.5, 0)


def test_divergence_at_all_rates_is_a_result_but_a_best_rate_at_the_edge_is_not():
    outcome = run_recipe(FormulaLab(diverges=lambda scale, seed: True), replace(RECIPE, target=1.0))
    assert outcome.steps("exact") == [math.inf] * 3
    with pytest.raises(RunError):
        run_recipe(FormulaLab(best=2**30), RECIPE)


def test_methods_get_equal_samples_and_whole_schedules():
    job = RECIPE.training_job(Method("local_sgd:period=4", batch=64))
    assert (job.steps, job.task.schedule_steps(), job.evaluate_every) == (50, 50, 4)


class LinearLab(Lab):
    """Replaces training by an accuracy that rises linearly, to 0.8 after the given steps of each strategy."""

    def __init__(self, needed):
        super().__init__("default", lr_scales={})
        self.needed = needed
        self.lengths = {strategy: [] for strategy in needed}

    def train(self, job, strategy, seed):
        assert job.task.schedule_steps() == job.steps
        if seed == 0:
            self.lengths[strategy].append(job.steps)
        curve = {step: {"accuracy": 0.8 * step / self.needed[strategy]} for step in range(1, job.steps + 1)}
        run = make_result(strategy=strategy, steps=job.steps, max_steps=job.steps, batch=job.batch)
        return TrainedRuns([run.with_quality(metrics=curve[job.steps], evaluations=curve)])


def test_losing_learning_rates_stop_early_and_the_winner_trains_its_whole_schedule():
    longest = {}

    class RacingLab(Lab):
        def train(self, job, strategy, seed):
            longest[job.lr_scale] = max(job.steps, longest.get(job.lr_scale, 0))
            needed = {1: 200, 2: 100, 4: 300}[job.lr_scale]
            curve = {step: {"accuracy": step / needed} for step in range(10, job.steps + 1, 10)}
            run = make_result(strategy=strategy, steps=job.steps)
            return TrainedRuns([run.with_quality(metrics=curve[job.steps], evaluations=curve)])

    job = TrainingJob(task="digits", workers=1, batch=8, steps=1000, evaluate_every=10)
    runs = RacingLab("default").train_tuned("line", job, "ddp", target=1.0).runs
    assert [(run.setup.lr_scale, run.steps) for run in runs] == [(2, 1000)] * 3
    assert longest == {1: 1000, 2: 1000, 4: 110}


def race(our_steps, baseline_steps, baseline_step_time):
    """Return a lab and its outcome after 100 steps. A step of "ours" takes one second."""
    lab = LinearLab({"local_sgd:period=1": our_steps, "ddp": baseline_steps})
    methods = {"ours": Method("local_sgd:period=1", is_tuned=False), "exact": replace(EXACT, is_tuned=False)}
    outcome = run_recipe(lab, replace(RECIPE, methods=methods, target=0.8))
    outcome.step_times = {"ours": 1.0, "exact": baseline_step_time}
    return lab, outcome


@pytest.mark.parametrize(
    ("our_steps", "baseline_steps", "baseline_step_time", "lengths", "speedup"),
    [
        (90, 80, 5, [[100], [100]], 400 / 90),
        (150, 80, 5, [[100, 200], [100]], 400 / 150),
        (900, 80, 5, [[100, 200, 400, 500], [100]], 0),
        (150, 80, 1, [[100], [100]], 0),
        (90, 150, 0.25, [[100], [100, 200]], 37.5 / 90),
        (150, 120, 5, [[100, 200], [100]], None),
    ],
)
def test_no_speedup_rests_on_a_run_that_could_still_win(
    our_steps, baseline_steps, baseline_step_time, lengths, speedup
):
    lab, outcome = race(our_steps, baseline_steps, baseline_step_time)
    assert outcome.speedup(lab, "ours", "exact").value == pytest.approx(speedup)
    assert list(lab.lengths.values()) == lengths
    assert len(outcome.tables()[0].rows) == sum(map(len, lengths))


def test_a_run_that_could_win_beyond_the_limit_gives_no_speedup():
    lab, outcome = race(5000, 80, 100)
    with pytest.raises(RunError):
        outcome.speedup(lab, "ours", "exact")


@pytest.mark.parametrize(("baseline_step_time", "accuracy"), [(1.5, 0.6), (3, 0.8)])
def test_accuracy_gets_equal_time_only_if_asked(baseline_step_time, accuracy):
    lab, outcome = race(200, 100, baseline_step_time)
    assert outcome.quality_in_equal_time(lab, "ours", "exact").value == pytest.approx(accuracy)
    assert outcome.quality("ours", "exact").value == pytest.approx(0.4)


def test_saved_runs_serve_another_paper_but_not_another_task(tmp_path):
    lab = FormulaLab(folder=tmp_path)
    run_recipe(lab, RECIPE)
    run_recipe(lab, replace(RECIPE, workers=8, methods={"ring": Method("mg_wfbp", one_worker_suffices=True)}))
    assert len(lab.jobs) == 5
    run_recipe(lab, replace(RECIPE, task=ImageTask(network=ImageClassifier((32,)))))
    assert len(lab.jobs) == 10


def test_runs_of_a_task_without_a_description_are_saved_under_its_recipe(tmp_path):
    lab = FormulaLab(folder=tmp_path)
    counts = []
    for title in ("first", "first", "second"):
        run_recipe(lab, replace(RECIPE, title=title, task=Task(model=list, train_data=list, loss=max, optimizer=list)))
        counts.append(len(lab.jobs))
    assert counts == [5, 5, 10]


def test_saved_runs_outlive_rounding_but_not_another_fingerprint(tmp_path):
    counts = []
    for probe_loss in (1.0, 1.000001, 1.01, 1.01):
        lab = FormulaLab(folder=tmp_path)
        lab.probe_loss = probe_loss
        run_recipe(lab, RECIPE)
        counts.append(len(lab.jobs))
    assert counts == [5, 0, 5, 0]


@pytest.mark.extended
def test_a_saved_run_is_trained_again_if_its_model_or_the_end_of_its_schedule_changes(tmp_path):
    def train(activation=torch.nn.ReLU, milestone=12):
        """Return whether the run was trained. The tasks have no description, so that only their behavior differs."""
        inputs = torch.linspace(-1, 1, 64).view(32, 2)
        task = Task(
            model=lambda: torch.nn.Sequential(torch.nn.Linear(2, 4), activation(), torch.nn.Linear(4, 2)),
            train_data=torch.utils.data.TensorDataset(inputs),
            loss=lambda model, batch: (model(batch[0]) - batch[0]).square().mean(),
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
            lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.MultiStepLR(optimizer, [milestone]),
        )
        job = TrainingJob(task=task, workers=1, batch=8, steps=16, compute="constant:0 s")
        before = [path.read_bytes() for path in tmp_path.glob("*.json")]
        Lab("default", folder=tmp_path).train_seeds("line", job, "single", 1.0, [0])
        return before != [path.read_bytes() for path in tmp_path.glob("*.json")]

    assert [train(), train(), train(milestone=14), train(torch.nn.GELU, milestone=14)] == [True, False, True, True]


def test_decay_equals_the_schedulers_of_pytorch():
    schedulers = torch.optim.lr_scheduler
    cases = {
        Decay(0.5**8): lambda optimizer: schedulers.ExponentialLR(optimizer, 0.5),
        Decay(0.01, milestones=(0.25, 0.75)): lambda optimizer: schedulers.MultiStepLR(optimizer, [2, 6]),
        Decay(1, warmup=0.5, warmup_factor=0.1): lambda optimizer: schedulers.LinearLR(optimizer, 0.1, total_iters=4),
    }
    for decay, build in cases.items():
        scheduler = build(torch.optim.SGD([torch.zeros(1)], lr=1))
        for step in range(8):
            assert [decay(step / 8)] == pytest.approx(scheduler.get_last_lr())
            scheduler.optimizer.step()
            scheduler.step()


@pytest.mark.extended
def test_untimed_and_saved_runs_equal_timed_ones(tmp_path):
    job = TrainingJob(task="digits", workers=2, batch=16, steps=6)
    untimed = replace(job, compute="constant:0 s")
    lab = Lab("default", folder=tmp_path)
    (timed,) = lab.train(job, "cocod_sgd:period=2").runs
    for _ in range(2):
        (run,) = lab.train_seeds("digits", untimed, "cocod_sgd:period=2", 1.0, [0]).runs
        assert (run.quality.losses, run.quality.metrics, run.timing.compute) == (
            timed.quality.losses,
            timed.quality.metrics,
            0,
        )
        assert lab.train_seeds("digits", untimed, "ddp", 1e30, [0]).runs[0].diverged


@pytest.mark.extended
def test_a_longer_schedule_really_trains_and_stops_at_the_target():
    lab = Lab("default", lr_scales={})
    lab.seeds = (0,)
    method = replace(EXACT, is_tuned=False, stops_at_target=True)
    methods = {"few steps": replace(method, samples=5 * 64), "enough steps": method}
    recipe = replace(RECIPE, task=get_task("digits"), samples=160 * 64, batch=64, methods=methods, target=0.3)
    outcome = run_recipe(lab, replace(recipe, num_evaluations=5))
    outcome.step_times = dict.fromkeys(methods, 1.0)
    assert outcome.steps("few steps") == [math.inf]
    outcome.give_equal_time(lab, *methods)
    (last,) = outcome.longer_runs["few steps"][-1].runs
    assert last.setup.max_steps / 2 < outcome.steps("few steps")[0] <= last.steps < last.setup.max_steps
