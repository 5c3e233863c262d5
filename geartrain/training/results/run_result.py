"""`RunResult`: what one training run produced. The same object is returned, saved as run.json, read back and shown."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Protocol, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PrivateAttr

from geartrain.common.errors import ConfigurationError
from geartrain.common.metric_names import TRAINING_SET_LOSS, is_lower_better, loss_name, summarize_metrics
from geartrain.common.number_format import format_metric, format_metrics
from geartrain.common.output_files import write_files_into_folder
from geartrain.common.result import Paragraph
from geartrain.common.terminal_text import wrap_text
from geartrain.common.units import format_time
from geartrain.reports import charts
from geartrain.reports.rendering import render_template
from geartrain.reports.views import FigureView
from geartrain.training.results.schemas import (
    Count,
    FaultSchema,
    NonNegative,
    RankSchema,
    RestartSchema,
    Timestamp,
)
from geartrain.training.trace.run_files import RUN_FILE, checksummed_json, to_jsonable

if TYPE_CHECKING:
    from torch import nn

ONE_WORKER = "one worker"
"""Stands for the strategy in the runs that tell whether distributing pays, unless `single` is among those compared."""

_MAX_CURVE_POINTS = 500
_MAX_MARKED_POINTS = 30


def _null_to_nan(value: object) -> object:
    return math.nan if value is None else value


Metric = Annotated[float, BeforeValidator(_null_to_nan)]
"""A loss or an evaluation metric. JSON has no NaN, so files hold null instead."""


class ModelSource(Protocol):
    """Gives a result access to the weights of its run, which are too large to be part of it."""

    def load(self) -> nn.Module:
        """Return the model."""

    def save(self, folder: Path) -> None:
        """Save the model in `folder`."""


@dataclass(frozen=True)
class Baseline:
    """One worker alone with a run's global batch: its seconds per step, and whether the job fits in its memory."""

    step_time: NonNegative
    fits: bool


RunCommand = Literal["train", "compare"]


class RunSetup(BaseModel):
    """The part of a `RunResult` that is known before the run starts. Resuming a comparison checks it for changes.

    Attributes:
        command: The command that started the run.
        strategy, engine, cluster, workers, batch: As in `Run`, by name.
        task: The name of the task or workload.
        subject: The same with its options. Only runs with the same subject are ranked together.
        samples_per_step: The global batch size, unless the strategy uses all the data in each step.
        max_steps: The number of steps to train for, unless a target is reached first.
        given_steps: The `steps` of a comparison with a target, which gives each run more or fewer than these.
        schedule_steps: The steps after which its learning-rate schedule ends, if such a comparison can get there.
        seed: Seed of the weights, the data order and the cluster's jitter.
        seed_varies: Whether the comparison repeats this run with other seeds.
        lr_scale: The multiple of the task's learning rate, if one was given or searched.
        batch_varies: Whether the comparison tunes the batch size of this strategy.
        effect: What the strategy changes in learning; "exact" if nothing.
        steps_per_period: Steps after which the strategy's communication repeats.
        warmup_steps: Initial steps that are not timed.
        target_loss, target_metric: The values at which training stops.
        lower_is_better: The metrics that improve by falling.
        injects_faults: Whether the cluster has planned events.
        is_own_baseline: Whether one worker alone runs this strategy, because a plain loop would do other work.
        has_clients: Whether the training data belongs to clients.
        config: Everything else that affects the run, such as all options of the strategy and the whole cluster.
    """

    model_config = ConfigDict(frozen=True)

    command: RunCommand
    strategy: str
    engine: str = ""
    cluster: str = ""
    workers: Count = 1
    batch: Count = 0
    task: str = ""
    subject: str = ""
    samples_per_step: Count = 0
    max_steps: Count = 0
    given_steps: Count = 0
    schedule_steps: Count | None = None
    seed: int = 0
    seed_varies: bool = False
    batch_varies: bool = False
    lr_scale: float | None = None
    effect: str = "exact"
    steps_per_period: Count = 1
    warmup_steps: Count = 1
    target_loss: float | None = None
    target_metric: float | None = None
    lower_is_better: tuple[str, ...] = ()
    injects_faults: bool = False
    is_own_baseline: bool = False
    has_clients: bool = False
    config: dict[str, Any] = Field(default_factory=dict)

    @property
    def has_target(self) -> bool:
        """Whether the run stops at a target loss or metric."""
        return self.target_loss is not None or self.target_metric is not None

    @property
    def is_single(self) -> bool:
        """Whether the strategy is `single` or `ONE_WORKER`, which are compared with any number of workers."""
        return self.strategy.partition(":")[0] in ("single", ONE_WORKER)

    @property
    def label(self) -> str:
        """The strategy, followed by the batch size, the learning-rate scale and the seed if they vary."""
        return self.strategy + self._variation()

    @property
    def description(self) -> str:
        """The strategy, the cluster and the number of workers, followed by what varies as in `label`."""
        return f"{self.strategy} on {self.cluster} with {self.workers} worker(s){self._variation()}"

    @property
    def baseline_name(self) -> str:
        """The name of the single-worker run that this run's scaling efficiency is measured against."""
        name = f"{self.cluster} with {self.batch} samples"
        return f"{name} and {self.strategy}" if self.is_own_baseline else name

    @property
    def baseline_samples(self) -> int:
        """The samples in a step of that run."""
        return self.samples_per_step if self.is_own_baseline else self.batch

    def _variation(self) -> str:
        text = ""
        if self.batch_varies:
            text += f", batch {self.batch}"
        if self.lr_scale is not None:
            text += f", lr_scale {self.lr_scale}"
        if self.seed_varies:
            text += f", seed {self.seed}"
        return text


class RunResult(RunSetup):
    """The outcome of one training run. Values are in SI units, and steps are counted from 1.

    It also has the attributes of the run: `strategy`, `task`, `engine`, `cluster`, `workers`, `batch` and `seed`.

    Attributes:
        steps: Steps that all workers finished.
        error: Why the run failed or ended early. Only `compare` returns such results; `train` raises the error.
        diverged: Whether the error is that the loss or the weights became NaN or infinite.
        interrupted: Whether the run ended, or never started, because the comparison was stopped.
        resumed_from: The step of the checkpoint that the run resumed from, or None.
        lost_workers: Why each worker was lost that training continued without, by rank.
        notes: All remarks on the run, e.g. about a damaged checkpoint that was skipped.
        warnings: The notes that qualify the first line of `train` or the verdict of `compare`. For example, the model
            may differ from that of a plain loop, steps learned nothing, or a target was judged inexactly.
        losses: Training loss of the global batch, by step.
        loss_times: When the last worker finished each step, in seconds since the first step began. Pauses for
            evaluation and checkpoints do not count.
        cumulative_bytes: The payload that all ranks, including servers, have sent until the end of each step.
        metrics: The task's metrics on held-out data, the main one first, including the evaluation loss as "loss". They
            are from the evaluation that met the targets, or else of the final model.
        evaluations: Metrics of the periodic evaluations, by step. Like `metrics`, they are those of the run's model,
            which is the mean of the replicas, buffers included.
        replica_metrics: What the replicas score by themselves, where their parameters differ: the "mean", the "worst"
            value and the standard deviation ("spread"), by step and metric. They are evaluated after the last step,
            and with each periodic evaluation of a run without a target. Sharded replicas are not.
        client_metrics: What the final model scores on each client's own held-out data, by client.
        client_replica_metrics: The same for each client's own replica after the last step, if the replicas differ.
        evaluation_times: When the evaluating worker finished each of these steps, on the clock of `loss_times`.
        strategy_metrics: The values that the strategy logs, by name and step, as means over the workers.
        best_step, best_metric: With `keep_best`, the step of the best checkpoint, and the metric that chose it.
        time_to_target, steps_to_target: Seconds and steps from the start of training until the model met the targets,
            interpolated between the evaluation that met them and the one before.
        exact_as: The strategy with the options that it chose, if these make it exact although its `effect` is not.
        chosen: The strategy that `auto` chose, whose `effect` and period the result then has.
        choice: That strategy's predicted step time and the reasons for it, by label.
        timed_steps: The number of steps that the following means cover. These are whole periods after the warm-up, if
            the run is long enough. `train` leaves out the steps before a resume, as the hardware may have changed.
        measured_samples: Mean samples per step if time decides their number, as with `abs_sgd`; otherwise 0.
        step_time: Mean seconds per step of the slowest worker, or None if no step was timed.
        compute, exposed_communication, wait: The parts of `step_time`, for the worker that is busy longest.
        max_compute: Seconds per step of the worker that computes longest, such as a straggler.
        codec: The part of `compute` that compresses and decompresses messages.
        communication: Seconds per step with data in flight. `hidden_communication` of them overlap with compute.
        bytes_sent_per_rank, messages: Means per worker and step.
        max_bytes_sent: Bytes per step of the rank that sends the most, servers included.
        baseline: The same step on one worker. Only in a comparison.
        analytical: The strategy's analytical step cost. Only in a comparison.
        analytical_step_time: The step time by that model.
        residual_memory: Bytes of error feedback per worker, by that model.
        memory_shortage: Says what a simulated run would lack, if that model finds that it does not fit in memory.
        training_time: Seconds from the start of the first step to the end of the last.
        training_time_without_events, time_to_target_without_events: The times of the same run without injected faults.
        events, restarts: The injected faults, and the restarts after workers left or joined.
        trained_on: The cluster of the comparison whose training this run reuses with its own times, or None.
        virtual: Whether the times are simulated.
        ranks: Total times and traffic of each rank.
        waits: `(rank, rank that it waited for or None, seconds)`.
        link_bytes: Total bytes by link.
        counts: The counters of the ranks that have any.
        emulation: How accurately the network was emulated.
        slowest_rank: A sentence on where the slowest rank spent its time.
        versions: Versions of geartrain, Python and the libraries.
        files: The SHA-256 checksum of each log file next to run.json.
        out: The run's folder, or None if it has no files.
        from_cache: Whether a resumed comparison read this result instead of running it again.
    """

    format: Literal[2] = 2

    steps: Count = 0
    error: str | None = None
    diverged: bool = False
    interrupted: bool = False
    resumed_from: Count | None = None
    lost_workers: dict[int, str] = Field(default_factory=dict)
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    metrics: dict[str, Metric] = Field(default_factory=dict)
    best_step: Count | None = None
    best_metric: str | None = None
    time_to_target: NonNegative | None = None
    steps_to_target: NonNegative | None = None
    exact_as: str | None = None
    chosen: str | None = None
    choice: dict[str, str] = Field(default_factory=dict)

    timed_steps: Count = 0
    measured_samples: NonNegative = 0.0
    step_time: NonNegative | None = None
    compute: NonNegative = 0.0
    exposed_communication: NonNegative = 0.0
    wait: NonNegative = 0.0
    max_compute: NonNegative = 0.0
    codec: NonNegative = 0.0
    communication: NonNegative = 0.0
    hidden_communication: NonNegative = 0.0
    bytes_sent_per_rank: NonNegative = 0.0
    messages: NonNegative = 0.0
    max_bytes_sent: NonNegative = 0.0

    analytical: dict[str, Any] | None = None
    analytical_step_time: Timestamp | None = None
    residual_memory: NonNegative | None = None
    memory_shortage: str | None = None

    training_time: NonNegative | None = None
    training_time_without_events: NonNegative | None = None
    time_to_target_without_events: NonNegative | None = None
    events: list[FaultSchema] = Field(default_factory=list)
    restarts: list[RestartSchema] = Field(default_factory=list)

    trained_on: str | None = None
    virtual: bool = False
    ranks: list[RankSchema] = Field(default_factory=list)
    waits: list[tuple[Count, Count | None, NonNegative]] = Field(default_factory=list)
    link_bytes: dict[str, NonNegative] = Field(default_factory=dict)
    counts: dict[int, dict[str, Any]] = Field(default_factory=dict)
    emulation: dict[str, Any] = Field(default_factory=dict)
    slowest_rank: str = ""
    versions: dict[str, str] = Field(default_factory=dict)
    files: dict[Literal["steps.jsonl", "trace.json.gz"], str] = Field(default_factory=dict)

    evaluations: dict[Count, dict[str, Metric]] = Field(default_factory=dict)
    replica_metrics: dict[Count, dict[str, dict[str, Metric]]] = Field(default_factory=dict)
    client_metrics: dict[Count, dict[str, Metric]] = Field(default_factory=dict)
    client_replica_metrics: dict[Count, dict[str, Metric]] = Field(default_factory=dict)
    evaluation_times: dict[Count, Timestamp] = Field(default_factory=dict)
    strategy_metrics: dict[str, dict[Count, float]] = Field(default_factory=dict)
    losses: dict[Count, float] = Field(default_factory=dict)
    loss_times: dict[Count, Timestamp] = Field(default_factory=dict)
    cumulative_bytes: dict[Count, NonNegative] = Field(default_factory=dict)

    # These are not saved: a folder may be moved, and the baseline is another run.
    out: Path | None = Field(default=None, exclude=True)
    baseline: Baseline | None = Field(default=None, exclude=True)
    from_cache: bool = Field(default=False, exclude=True)

    _trained_model: ModelSource | None = PrivateAttr(default=None)
    _best_model: ModelSource | None = PrivateAttr(default=None)

    # --- building ---

    @classmethod
    def of(cls, setup: RunSetup, **values: Any) -> RunResult:
        """Return the result of the run `setup`, with the given fields.

        Only files are validated. A finished training must not be lost because a clock gave an implausible time.
        """
        return cls.model_construct(**dict(setup), **values)

    @classmethod
    def missing(cls, setup: RunSetup) -> RunResult:
        """Return the placeholder for a run of a comparison that has no result, so that a verdict can name it."""
        return cls.of(setup, error="it has no result: it did not start, or could not save one", interrupted=True)

    def replace(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields."""
        return self.model_copy(update=values)

    def with_model(self, model: ModelSource) -> Self:
        """Return a copy whose `model` is the given one."""
        result = self.model_copy()
        result._trained_model = model
        return result

    def with_best_model(self, model: ModelSource) -> Self:
        """Return a copy whose `best_model` is the given one."""
        result = self.model_copy()
        result._best_model = model
        return result

    def write(self, folder: Path, logs: Mapping[str, bytes]) -> Self:
        """Write the log files and run.json into `folder`, and return the result as it can be read back from there."""
        checksums = {name: hashlib.sha256(content).hexdigest() for name, content in logs.items()}
        result = self.replace(out=folder, files=checksums)
        fields = type(self).model_fields
        saved = {name: value for name, value in result if not fields[name].exclude}
        # run.json comes last, so that its presence marks a complete folder.
        write_files_into_folder(folder, {**logs, RUN_FILE: checksummed_json(saved)})
        return result

    # --- derived values ---

    @property
    def setup(self) -> RunSetup:
        """The run without its outcome."""
        return RunSetup.model_construct(**{name: getattr(self, name) for name in RunSetup.model_fields})

    @property
    def final_loss(self) -> float | None:
        """The training loss of the last step."""
        return self.losses.get(self.steps)

    @property
    def metric(self) -> float | None:
        """The task's main metric."""
        return self.metrics.get(self.metric_name)

    @property
    def metric_name(self) -> str:
        """The name of the task's main metric."""
        return next(iter(self.metrics), "metric")

    @property
    def evaluation_loss(self) -> float | None:
        """The loss that a target applies to: on held-out data or, if the task has none, on fixed training samples."""
        return self.metrics.get(loss_name(self.metrics))

    @property
    def meets_target_at_once(self) -> bool:
        """Whether the first evaluation met the target, which makes `time_to_target` only an upper bound."""
        return self.steps_to_target is not None and self.steps_to_target == min(self.evaluations, default=None)

    @property
    def learning_time(self) -> float:
        """Seconds until the run or its learning-rate schedule ended, on the clock of `time_to_target`."""
        if self.schedule_steps in self.loss_times:
            return self.loss_times[self.schedule_steps]
        return max(self.loss_times.values(), default=self.training_time or 0.0)

    @property
    def least_time_to_target(self) -> float:
        """The time to target or, if the run ended before that, the time that it is known to exceed."""
        if self.time_to_target is not None:
            return self.time_to_target
        return self.learning_time

    @property
    def may_reach_target_later(self) -> bool:
        """Whether the run ended before its target for a reason other than its strategy, such as a limit on steps.

        An error counts if the run had begun to train, as when the data ends, unless it diverged or met a fault.
        """
        if self.time_to_target is not None or self.diverged:
            return False
        if self.error is None or self.interrupted:
            return True
        return self.steps > 0 and not self.has_faults

    @property
    def is_exact(self) -> bool:
        """Whether the run computes the weights of synchronous training, up to rounding."""
        return self.effect == "exact" or self.exact_as is not None

    @property
    def last_strategy_metrics(self) -> dict[str, float]:
        """The last value of each metric that the strategy logs."""
        return {name: values[max(values)] for name, values in self.strategy_metrics.items() if values}

    @property
    def has_phases(self) -> bool:
        """Whether the step time is split into compute, exposed communication and wait. `train_many` does not."""
        return self.step_time is not None and bool(self.ranks or self.compute)

    @property
    def covers_period(self) -> bool:
        """Whether a whole period, and so all communication, of the strategy was timed after its warm-up."""
        if 0 < self.steps <= self.warmup_steps:  # the warm-up was timed, for lack of other steps
            return False
        return self.timed_steps >= self.steps_per_period

    @property
    def samples_per_timed_step(self) -> float:
        """The samples that were processed in `step_time`."""
        return self.measured_samples or self.samples_per_step

    @property
    def throughput(self) -> float | None:
        """Samples per second."""
        if not self.samples_per_step or not self.step_time:
            return None
        return self.samples_per_timed_step / self.step_time

    @property
    def efficiency(self) -> float | None:
        """Throughput per worker, as a fraction of that of one worker alone. Only in a comparison."""
        if self.baseline is None or not self.throughput or not self.workers or not self.batch:
            return None
        return self.throughput * self.baseline.step_time / (self.workers * self.baseline_samples)

    @property
    def analytical_model_error(self) -> float | None:
        """Relative deviation of the step time from the analytical model: 0.1 means 10% slower."""
        if not self.step_time or not self.analytical_step_time:
            return None
        return self.step_time / self.analytical_step_time - 1

    @property
    def has_faults(self) -> bool:
        """Whether the cluster injects faults, or the run had to restart."""
        return self.injects_faults or bool(self.restarts)

    @property
    def lost_work(self) -> float:
        """Seconds of training that were repeated after restarts."""
        return sum(restart["lost_work"] for restart in self.restarts)

    # --- the model ---

    @property
    def model(self) -> nn.Module:
        """The final model with its original class and parameter names: unsharded, on the CPU and in eval mode."""
        return self._require_model().load()

    def save_model(self, folder: str | Path) -> Path:
        """Save `model` in `folder` and return the folder.

        A Hugging Face model is saved with `save_pretrained`. For any other, `model.safetensors` holds its `state_dict`.
        One with sparse tensors or extra state, which safetensors cannot store, is saved as `model.pt`.

        Raises:
            TaskError, OutputError: If the files cannot be written.
        """
        self._require_model().save(Path(folder))
        return Path(folder)

    def _require_model(self) -> ModelSource:
        if self._trained_model is None:
            raise ConfigurationError(
                "only a result that geartrain.train returned holds its model\n"
                "  a run that kept its model has it in the subfolder `model` of its folder"
            )
        return self._trained_model

    @property
    def model_folder(self) -> Path | None:
        """The folder with the saved model, or None if the run did not keep it."""
        if self.out is None or self.error or not self.config.get("keep_model"):
            return None
        return self.out / "model"

    @property
    def best_model(self) -> nn.Module:
        """The model of the best checkpoint, in the same form as `model`. Needs `keep_best`."""
        if self._best_model is None:
            raise ConfigurationError("only a result that geartrain.train returned with keep_best holds a best model")
        return self._best_model.load()

    @property
    def best_model_folder(self) -> Path | None:
        """The folder with the saved `best_model`, or None if the run did not keep one."""
        if self.out is None or self.best_step is None:
            return None
        return self.out / "best-model"

    # --- showing ---

    def record(self) -> dict[str, Any]:
        """Return the run as one row of a table, with None for what was not measured."""
        phases = {
            "compute": self.compute,
            "exposed_communication": self.exposed_communication,
            "wait": self.wait,
            "codec": self.codec,
            "communication": self.communication,
            "hidden_communication": self.hidden_communication,
            "bytes_sent_per_rank": self.bytes_sent_per_rank,
            "messages_per_rank": self.messages,
        }
        return {
            "strategy": self.strategy,
            "engine": self.engine,
            "cluster": self.cluster,
            "workers": self.workers,
            "batch": self.batch,
            "seed": self.seed,
            "lr_scale": self.lr_scale,
            "steps": self.steps,
            "lost": len(self.lost_workers),
            "step_time": self.step_time,
            **(phases if self.has_phases else dict.fromkeys(phases)),
            "residual_memory": self.residual_memory,
            "final_loss": self.final_loss,
            "metric": self.metric,
            "time_to_target": self.time_to_target,
            "steps_to_target": self.steps_to_target,
            "analytical_step_time": self.analytical_step_time,
            "efficiency": self.efficiency,
            "training_time": self.training_time if self.has_faults else None,
            "training_time_without_events": self.training_time_without_events,
            "time_to_target_without_events": self.time_to_target_without_events,
            "lost_work": self.lost_work if self.has_faults else None,
            "restarts": len(self.restarts) if self.has_faults else None,
            **{f"strategy/{name}": value for name, value in self.last_strategy_metrics.items()},
            "out": to_jsonable(self.out),
            "error": self.error,
        }

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain train --json` prints: `record()`, and the history of the training."""
        return {
            "task": self.task,
            "model": to_jsonable(self.model_folder),
            "best_model": to_jsonable(self.best_model_folder),
            "best_step": self.best_step,
            **self.record(),
            "chosen": self.chosen,
            "choice": self.choice,
            "metrics": self.metrics,
            "resumed_from": self.resumed_from,
            "lost_workers": self.lost_workers,
            "notes": self.notes,
            "warnings": self.warnings,
            "evaluations": self.evaluations,
            "replica_metrics": self.replica_metrics,
            "client_metrics": self.client_metrics,
            "client_replica_metrics": self.client_replica_metrics,
            "strategy_metrics": self.strategy_metrics,
            "losses": self.losses,
        }

    def with_warnings(self, warnings: Sequence[str]) -> RunResult:
        """Return a copy with these among its `warnings` and its `notes`, each one once."""
        new = [warning for warning in dict.fromkeys(warnings) if warning not in self.warnings]
        return self.replace(warnings=(*self.warnings, *new), notes=(*self.notes, *new))

    def headline(self) -> str:
        """Return the first line of the printed result."""
        if self.error:
            return f"Training {self.task} ended after {self.steps} step(s): {self.error}"
        text = f"Trained {self.task} for {self.steps} step(s)"
        if self.metric is not None:
            text += f": {self.metric_name} {format_metric(self.metric)}"
        if self.warnings:
            text += f", with {len(self.warnings)} warning(s)"
        return text

    def summary_fields(self) -> list[Paragraph]:
        """Return the labeled lines below the headline."""
        fields = [("Warning", warning) for warning in self.warnings]
        if self.model_folder:
            fields.append(("Model", str(self.model_folder)))
        if self.best_model_folder and self.best_step and self.best_metric:
            value = format_metric(self.evaluations.get(self.best_step, {}).get(self.best_metric, math.nan))
            extreme = "lowest" if is_lower_better(self.best_metric, self.lower_is_better) else "highest"
            text = f"{self.best_model_folder}: {extreme} {self.best_metric}, {value} after step {self.best_step}"
            fields.append(("Best", text))
        fields.append(("Run", f"{self.label} on {self.workers} worker(s), global batch {self.batch}"))
        fields += self.choice.items()
        if self.has_clients and self.steps_per_period > 1:
            fields.append(("Rounds", self._describe_rounds()))
        if self.metrics.keys() - {TRAINING_SET_LOSS}:
            fields.append(("Metrics", f"{format_metrics(self.metrics)} on the evaluation data"))
        replicas = self.replica_metrics.get(self.steps, {}).get(self.metric_name)
        if replicas:
            fields.append(("Replicas", f"{self.metric_name} of each by itself: {format_metrics(replicas)}"))
        for name, clients in list(summarize_metrics(self.client_metrics.values(), self.lower_is_better).items())[:1]:
            fields.append(("Clients", f"{name} on the held-out data of each: {format_metrics(clients)}"))
        if self.final_loss is not None:
            fields.append(("Loss", f"{format_metric(self.final_loss)} in the last training step"))
        if self.strategy_metrics:
            fields.append(("Logged", f"{format_metrics(self.last_strategy_metrics)}, last values from the strategy"))
        if self.step_time:
            fields.append(("Speed", f"{format_time(self.step_time)} per step ({self.engine})"))
        if self.resumed_from:
            fields.append(("Resumed", f"from step {self.resumed_from}"))
        for note in self.notes:
            if note not in self.warnings:
                fields.append(("Note", note))
        for rank, reason in self.lost_workers.items():
            fields.append(("Note", f"worker {rank} {reason}; the others continued without it"))
        return [Paragraph(text, label=label) for label, text in fields]

    def _describe_rounds(self) -> str:
        fields = self.config.get("strategy_fields", {})
        rounds, rest = divmod(max(0, self.steps - fields.get("warmup", 0)), self.steps_per_period)
        text = f"{rounds}, each of {self.steps_per_period} steps"
        if rest:
            text += f", and one that ended after {rest} step(s)"
        return text

    def learning_curve_figures(self) -> list[FigureView]:
        """Return a figure of the training loss, and one for each metric of the periodic evaluations."""
        curves = {"training loss": self.losses}
        for step, metrics in self.evaluations.items():
            for name, value in metrics.items():
                curves.setdefault(f"evaluation {name}", {})[step] = value
        return [_learning_curve_figure(name, values) for name, values in curves.items() if values]

    def strategy_metric_figures(self) -> list[FigureView]:
        """Return a figure for each metric that the strategy logs."""
        return [_learning_curve_figure(name, values) for name, values in self.strategy_metrics.items() if values]

    def to_html(self) -> str:
        """Return the summary and the learning curves as a self-contained HTML document."""
        return render_template("train", title=self.task, result=self)

    def __repr__(self) -> str:
        lines = [field.terminal_text() for field in self.summary_fields()]
        return "\n".join([wrap_text(self.headline()), "", *lines])

    __str__ = __repr__  # pydantic would list all fields


def main_metric_name(results: Sequence[RunResult]) -> str:
    """Return the name of the main metric of the first result that has one."""
    for result in results:
        if result.metrics:
            return result.metric_name
    return "metric"


def _learning_curve_figure(name: str, values_by_step: Mapping[int, float]) -> FigureView:
    points = [(float(step), value) for step, value in values_by_step.items()]
    stride = 1 + len(points) // _MAX_CURVE_POINTS
    series = charts.LineSeries(name=name, points=points[::stride], color=0, markers=len(points) < _MAX_MARKED_POINTS)
    chart = charts.line_chart([series], charts.ChartAxis(title="step"), charts.ChartAxis(title=name))
    return FigureView(name.capitalize(), "", chart)
