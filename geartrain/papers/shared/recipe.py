"""The protocol for claims about learning: an experiment as data, and the one function that trains it.

A claim about time gets equal time, in schedules that double. A method cannot just continue, because its learning rate
has decayed, and one long schedule would delay the decay. Claims about step time or epochs keep equal samples, or cheap
steps would count twice.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from statistics import fmean

from geartrain.common.errors import RunError
from geartrain.common.number_format import format_number
from geartrain.compare.grid import MAX_STEPS_FACTOR
from geartrain.compare.targets import end_of_schedule
from geartrain.core.task.definition import Task
from geartrain.papers.shared.estimates import PaperEstimate, Published, paired, ratio, speedups
from geartrain.papers.shared.findings import LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab, TrainedRuns, TrainingJob
from geartrain.reports.charts import ChartAxis
from geartrain.reports.equal_time import is_tie
from geartrain.simulator.runs.arguments import ClusterLike
from geartrain.strategies import parse
from geartrain.tasks.scheduled_task import ScheduledTask

ACCURACY_MARGIN = 0.01
RELATIVE_LOSS_MARGIN = 0.02

_OUR_CHOICE = "our choice"
_UNTIMED = "constant:0 s"


@dataclass(frozen=True, kw_only=True)
class Sources:
    """Where each part of a recipe comes from, such as "table 2" or "the authors' script"."""

    model: str = _OUR_CHOICE
    data: str = _OUR_CHOICE
    split: str = _OUR_CHOICE
    optimizer: str = _OUR_CHOICE
    schedule: str = _OUR_CHOICE
    baselines: str = _OUR_CHOICE
    figures: str


@dataclass(frozen=True)
class Method:
    """A strategy, and what it changes in the recipe. None keeps the recipe's value.

    Attributes:
        one_worker_suffices: Whether one worker with the global batch learns the same. That is cheaper, and papers with
            the same task share the runs.
        is_tuned: False if the claim is about a given learning rate, so that a search would defeat it.
        stops_at_target: Whether only its cost until the target matters. It then has no final quality.
    """

    strategy: str
    task: Task | None = None
    samples: int | None = None
    workers: int | None = None
    batch: int | None = None
    cluster: ClusterLike | None = None
    num_evaluations: int | None = None
    one_worker_suffices: bool = False
    is_tuned: bool = True
    stops_at_target: bool = False


EXACT = Method("ddp", one_worker_suffices=True)


@dataclass(frozen=True, kw_only=True)
class PaperRecipe:
    """What an experiment trains. Commit a recipe before running it; a later change needs a source.

    Attributes:
        title: Heads the table and the plot.
        task: The model, data, split and optimizer. The schedule of a `ScheduledTask` is fitted to each run.
        samples: The length of each run, as epochs times the size of the data. A claim about time may lengthen it;
            see `Outcome.give_equal_time`.
        batch: The global batch size.
        methods: The paper's method and its baselines, by name.
        target: A value of the task's main metric, if the paper measures the cost of reaching one.
        cluster: Give it if times, machines or links change what is learned.
        is_timed: False if compute times on that cluster do not matter. Training without them is faster.
    """

    title: str
    task: Task
    samples: int
    workers: int
    batch: int
    methods: Mapping[str, Method]
    sources: Sources
    target: float | None = None
    cluster: ClusterLike | None = None
    is_timed: bool = True
    num_evaluations: int = 20

    def training_job(self, method: Method) -> TrainingJob:
        """Return the whole schedule of one method."""
        batch = method.batch or self.batch
        steps = math.ceil((method.samples or self.samples) / batch)
        task = method.task or self.task
        if isinstance(task, ScheduledTask):
            task = replace(task, decay_steps=steps)
        # Between two averages, a worker's own model would understate what was learned.
        period = parse(method.strategy).steps_per_period
        evaluate_every = period * math.ceil(steps / (method.num_evaluations or self.num_evaluations) / period)
        workers = 1 if method.one_worker_suffices else method.workers or self.workers
        job = TrainingJob(task=task, workers=workers, batch=batch, steps=steps, evaluate_every=evaluate_every)
        cluster = method.cluster or self.cluster
        if cluster is None or method.one_worker_suffices:
            return replace(job, compute=_UNTIMED)
        return replace(job, cluster=cluster, compute=None if self.is_timed else _UNTIMED)


@dataclass
class Outcome:
    """The trained methods of a recipe. Each list has one value for each seed.

    Attributes:
        target: That of the recipe, unless the experiment derives one from the runs.
        runs: Those of the recipe's length.
        step_times: Seconds by method, which the experiment fills in.
        longer_runs: By method, the ever longer schedules that it needed for equal time.
    """

    recipe: PaperRecipe
    target: float | None
    runs: dict[str, TrainedRuns] = field(default_factory=dict)
    step_times: dict[str, float] = field(default_factory=dict)
    longer_runs: dict[str, list[TrainedRuns]] = field(default_factory=dict)

    def add(self, lab: Lab, name: str, method: Method) -> None:
        """Train one more method. An experiment calls this if a method or the target depends on earlier runs."""
        self.recipe = replace(self.recipe, methods={**self.recipe.methods, name: method})
        job, strategy = self._training(method)
        full_name = f"{self.recipe.title}: {name}"
        if lab.length == "short":
            job = replace(job, workers=min(job.workers, 2), steps=2, evaluate_every=0, target_metric=None)
            self.runs[name] = lab.train(job, strategy)
        elif method.is_tuned:
            self.runs[name] = lab.train_tuned(full_name, job, strategy, self.target)
        else:
            self.runs[name] = lab.train_seeds(full_name, job, strategy, 1.0, lab.seeds)

    def give_equal_time(self, lab: Lab, *names: str, step_costs: Mapping[str, float] | None = None) -> None:
        """Let the methods that miss the target train as long as the first to reach it, or else as the slowest.

        Args:
            step_costs: What a step of each method costs, if the claim is not about `step_times`.

        Raises:
            RunError: If a method could still win with `MAX_STEPS_FACTOR` times its steps.
        """
        costs = step_costs or self.step_times
        while True:
            lengths = {name: self._longest_steps(name) * costs[name] for name in names}
            reached = [name for name in names if self._reaches_target(name)]
            if reached:
                leader = min(reached, key=lambda name: fmean(self.steps(name)) * costs[name])
                allowed = self._schedule_steps(leader) * costs[leader]
                allowed = max(allowed, max(self.steps(leader)) * costs[leader])
            else:
                allowed = max(self._schedule_steps(name) * costs[name] for name in names)
            # The cheapest goes first, because the others need less time once it has reached the target.
            missed = sorted((name for name in names if name not in reached), key=lengths.__getitem__)
            if not any(self._lengthen(lab, name, allowed / costs[name]) for name in missed):
                return

    def time_steps(self, lab: Lab, job: FullSizeJob, steps: int = 2) -> None:
        """Set the step time of each method to that of its strategy on `job`. See `Lab.simulate`."""
        for name, method in self.recipe.methods.items():
            self.step_times[name] = lab.simulate(job, method.strategy, lab.pick(short=2, default=steps)).step_time

    @property
    def measure(self) -> str:
        """What `seconds` measures, like "time to 0.85 accuracy"."""
        return f"time to {self.target:g} {self._metric_name}"

    def set_target_below(self, *names: str) -> None:
        """Set the target one point below the lowest mean final accuracy of these methods."""
        self.target = round(min(fmean(self.runs[name].metrics) for name in names) - ACCURACY_MARGIN, 3)

    def steps(self, name: str) -> list[float]:
        """Return the steps to the target on the shortest schedule in which every seed reaches it.

        If there is none, they are those of the longest, and infinite for the seeds that missed it.
        """
        assert self.target is not None, "the recipe has no target"
        for runs in self._schedules(name):
            steps = runs.steps_to_reach(self.target)
            if math.isfinite(max(steps)):
                break
        return steps

    def seconds(self, name: str) -> list[float]:
        """Return the time to the target."""
        return [steps * self.step_times[name] for steps in self.steps(name)]

    def sample_ratios(self, name: str, baseline: str = "exact") -> list[float]:
        """Return the baseline's samples to the target over those of `name`."""
        batch_ratio = self.runs[baseline].runs[0].setup.batch / self.runs[name].runs[0].setup.batch
        return [batch_ratio * ratio for ratio in speedups(self.steps(baseline), self.steps(name))]

    def speedup(self, lab: Lab, name: str, baseline: str, published: Published = "", note: str = "") -> PaperEstimate:
        """Return how much sooner `name` reaches the target than `baseline`. Both get equal time."""
        self.give_equal_time(lab, name, baseline)
        ratios = speedups(self.seconds(baseline), self.seconds(name))
        return ratio(f"speedup of {name} over {baseline} in {self.measure}", ratios, published, note)

    def quality(self, name: str, baseline: str, note: str = "") -> PaperEstimate:
        """Return the final quality of `name` beside that of `baseline`, after equal samples."""
        return replace(self._paired(name, baseline, self.runs[name], ""), note=note)

    def quality_in_equal_time(self, lab: Lab, name: str, baseline: str) -> PaperEstimate:
        """Like `quality`, but while `name` is behind, it may train for as long as `baseline` does.

        This is for a claim about the time to a target. Beside a speedup in step time, it would count that twice.
        """
        steps = self._schedule_steps(baseline) * self.step_times[baseline] / self.step_times[name]
        while True:
            affordable = [
                runs for runs in self.longer_runs.get(name, []) if is_tie(steps, runs.runs[0].setup.max_steps)
            ]
            runs = affordable[-1] if affordable else self.runs[name]
            if is_as_accurate(runs, self.runs[baseline]) or not self._lengthen(lab, name, steps):
                detail = f" after {runs.runs[0].setup.max_steps:,} steps" if affordable else ""
                return self._paired(name, baseline, runs, detail)

    def tables(self) -> list[ResultTable]:
        """Return the quality and the step time of each method, and the sources of the recipe."""
        headers = ["method", "learning rate", f"final {self._metric_name}", "step [ms]"]
        if self.target is not None:
            headers.append(f"steps to {self.target:g}")
        rows = []
        for name in self.runs:
            method = self.recipe.methods[name]
            task = method.task or self.recipe.task
            step_time = format_number(1e3 * self.step_times[name]) if name in self.step_times else "-"
            for runs in self._schedules(name):
                label = name if runs is self.runs[name] else f"{name}, {runs.runs[0].setup.max_steps:,} steps"
                learning_rate = f"{runs.lr_scale:g}x"
                if hasattr(task, "lr") and hasattr(self.recipe.task, "lr"):  # so that the rows are comparable
                    learning_rate = f"{runs.lr_scale * task.lr:.3g}"
                final = _format_seeds(runs.metrics, "#.3g", "diverged")
                if method.stops_at_target and not runs.has_diverged:
                    final = "-"
                row = [label, learning_rate, final, step_time]
                if self.target is not None:
                    row.append(_format_seeds(runs.steps_to_reach(self.target), ".0f", "missed"))
                rows.append(row)
        sources = [[part, source] for part, source in asdict(self.recipe.sources).items()]
        return [ResultTable(self.recipe.title, headers, rows), ResultTable("Its recipe", ["part", "source"], sources)]

    def plot(self) -> LinePlot:
        """Return the learning curves of the first seed: against time if all methods were timed, or else samples."""
        if self.step_times.keys() == self.runs.keys():
            x = ChartAxis(title="training time", quantity="time", log=True)
            curves = {name: self._schedules(name)[-1].curve(self.step_times[name]) for name in self.runs}
        else:
            x = ChartAxis(title="training samples")
            curves = {name: runs.curve(runs.runs[0].setup.batch) for name, runs in self.runs.items()}
        y = ChartAxis(title=self._metric_name, include_zero=False)
        return LinePlot(self.recipe.title, x, y, curves, self.target)

    def _training(self, method: Method) -> tuple[TrainingJob, str]:
        """Return the job of a method, and the strategy that trains it."""
        job = self.recipe.training_job(method)
        if method.stops_at_target:
            assert self.target is not None, "the recipe has no target"
            job = replace(job, target_metric=self.target)
        # All exact strategies learn the same, so they can share their runs.
        is_exact = method.one_worker_suffices and parse(method.strategy).effect == "exact"
        return job, EXACT.strategy if is_exact else method.strategy

    def _schedules(self, name: str) -> list[TrainedRuns]:
        """Return the runs of a method for each length, the shortest first."""
        return [self.runs[name], *self.longer_runs.get(name, [])]

    def _schedule_steps(self, name: str) -> int:
        """Return the steps that the recipe gives a method."""
        return self.recipe.training_job(self.recipe.methods[name]).steps

    def _longest_steps(self, name: str) -> int:
        return self._schedules(name)[-1].runs[0].setup.max_steps

    def _reaches_target(self, name: str) -> bool:
        return math.isfinite(max(self.steps(name)))

    def _lengthen(self, lab: Lab, name: str, allowed_steps: float) -> bool:
        """Train a method again at its learning rate, for twice as many steps if allowed. Return whether it got more.

        It cannot just continue, because its learning rate has decayed. Nor does it get all allowed steps at once: the
        later decay would delay the target, and so punish cheap steps.
        """
        given = self._longest_steps(name)
        if lab.length == "short" or self._schedules(name)[-1].has_diverged or is_tie(given, allowed_steps):
            return False
        most = MAX_STEPS_FACTOR * self._schedule_steps(name)
        steps = math.floor(min(2 * given, allowed_steps, most))
        method = self.recipe.methods[name]
        evaluations = (method.num_evaluations or self.recipe.num_evaluations) * steps / self._schedule_steps(name)
        longer = replace(
            method, samples=steps * (method.batch or self.recipe.batch), num_evaluations=round(evaluations)
        )
        job, strategy = self._training(longer)
        if given >= most:
            raise RunError(f"{name} could still win after {given} steps; lengthen the recipe, or ease its target")
        if steps == given:
            return False
        assert isinstance(job.task, Task)
        if (end_of_schedule(job.task, steps, steps) or steps) < steps:
            raise RunError(f"{name} could still win, but its task's schedule ends; give the recipe a ScheduledTask")
        runs = lab.train_seeds(f"{self.recipe.title}: {name}", job, strategy, self.runs[name].lr_scale, lab.seeds)
        self.longer_runs.setdefault(name, []).append(runs)
        return True

    def _paired(self, name: str, baseline: str, ours: TrainedRuns, detail: str) -> PaperEstimate:
        for method in (name, baseline):
            assert not self.recipe.methods[method].stops_at_target, f"{method} has no final quality"
        title = f"final {self._metric_name} of {name}{detail} against {baseline}"
        return paired(title, ours.metrics, self.runs[baseline].metrics)

    @property
    def _metric_name(self) -> str:
        names = [runs.runs[0].quality.metric_name for runs in self.runs.values() if runs.runs[0].quality.metrics]
        return names[0].replace("_", " ") if names else "metric"


def run_recipe(lab: Lab, recipe: PaperRecipe) -> Outcome:
    """Train each method for its whole schedule, at its best learning rate."""
    outcome = Outcome(recipe, recipe.target)
    for name, method in recipe.methods.items():
        outcome.add(lab, name, method)
    return outcome


def is_as_accurate(ours: TrainedRuns, baseline: TrainedRuns) -> bool:
    """Return whether the mean final quality is at most one point, or 2 % of a loss, behind. It chooses between runs."""
    if baseline.lower_is_better:
        return fmean(ours.metrics) <= (1 + RELATIVE_LOSS_MARGIN) * fmean(baseline.metrics)
    return fmean(baseline.metrics) - fmean(ours.metrics) <= ACCURACY_MARGIN


def _format_seeds(values: Sequence[float], spec: str, failure: str) -> str:
    """Return the mean and the range, or how many seeds have no finite value."""
    num_failed = sum(not math.isfinite(value) for value in values)
    if num_failed:
        return f"{num_failed} of {len(values)} {failure}"
    text = format(fmean(values), spec)
    if len(values) > 1:
        text += f" ({min(values):{spec}}-{max(values):{spec}})"
    return text
