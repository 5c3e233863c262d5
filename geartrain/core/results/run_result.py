"""`RunResult`: what one training run produced. The same object is returned, saved as run.json, read back and shown."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, Self

from pydantic import Field, PrivateAttr

from geartrain.common.errors import ConfigurationError
from geartrain.common.job_record import describe_event
from geartrain.common.metric_names import TRAINING_SET_LOSS, is_lower_better, summarize_metrics
from geartrain.common.number_format import format_metric, format_metrics
from geartrain.common.output_files import write_files_into_folder
from geartrain.common.result import Paragraph, load_renderer
from geartrain.common.stored_formats import RUN_RESULT
from geartrain.common.terminal_text import escape_control_characters, wrap_text
from geartrain.common.units import format_time
from geartrain.core.adaptation import StrategyChange
from geartrain.core.results.forecast import Forecast
from geartrain.core.results.groups import FieldGroup, Memory, NetworkTraffic, Nodes, Quality, Timing
from geartrain.core.results.schemas import (
    Count,
    NonNegative,
)
from geartrain.core.trace.run_files import RUN_FILE, checksummed_json, to_jsonable

if TYPE_CHECKING:
    from torch import nn

ONE_WORKER = "one worker"
"""The strategy name of the single-worker baseline that a comparison adds."""

TUNED_SUFFIX = " (tuned)"
"""Follows the name of a strategy in the runs with which a comparison tunes it."""

_MAX_SHOWN_FAULTS = 2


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


class RunSetup(FieldGroup):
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
        is_tuned: Whether a search has chosen its batch size and learning rate beforehand.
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
    is_tuned: bool = False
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
    def is_trial(self) -> bool:
        """Whether a comparison has added the run to tune one worker or a strategy. Such runs are not ranked."""
        return self.strategy == ONE_WORKER or self.strategy.endswith(TUNED_SUFFIX)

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


class RunResult(FieldGroup):
    """The outcome of one training run. Values are in SI units, and steps are counted from 1.

    Attributes:
        setup: What was run, such as `strategy`, `task`, `engine`, `cluster`, `workers`, `batch` and `seed`.
        quality: Losses and evaluation metrics.
        timing: The step time, its parts, and the time to the target.
        traffic: Bytes and messages sent.
        memory: Predicted memory use.
        nodes: Totals by rank, lost workers and injected faults.
        steps: Steps that all workers finished.
        error: Why the run failed or ended early. Only `compare` returns such results; `train` raises the error.
        diverged: Whether the error is that the loss or the weights became NaN or infinite.
        interrupted: Whether the run ended, or never started, because the comparison was stopped.
        resumed_from: The step of the checkpoint that the run resumed from, or None.
        notes: All remarks on the run, e.g. about a damaged checkpoint that was skipped.
        startup_notes: The notes that `train` had before its first step. Empty in a result that is read from a file.
        warnings: The notes that qualify the first line of `train` or the verdict of `compare`. For example, the model
            may differ from that of a plain loop, steps learned nothing, or a target was judged inexactly.
        exact_as: The strategy with the options that it chose, if these make it exact although its `effect` is not.
        chosen: The strategy that `auto` chose, whose `effect` and period the result then has.
        choice: That strategy's predicted step time and the reasons for it, by label.
        forecast: The expected cost in quality of that choice, and its speedup over the best single machine.
        changes: What `auto` changed in an elastic job, oldest first: the `step`, the new `strategy` and the `reason`.
        baseline: The same step on one worker. Only in a comparison.
        versions: Versions of geartrain, Python and the libraries.
        files: The SHA-256 checksum of each log file next to run.json.
        out: The run's folder, or None if it has no files.
        from_cache: Whether a resumed comparison read this result instead of running it again.
    """

    format: int = RUN_RESULT.version

    setup: RunSetup
    quality: Quality = Field(default_factory=Quality)
    timing: Timing = Field(default_factory=Timing)
    traffic: NetworkTraffic = Field(default_factory=NetworkTraffic)
    memory: Memory = Field(default_factory=Memory)
    nodes: Nodes = Field(default_factory=Nodes)

    steps: Count = 0
    error: str | None = None
    diverged: bool = False
    interrupted: bool = False
    resumed_from: Count | None = None
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    exact_as: str | None = None
    chosen: str | None = None
    choice: dict[str, str] = Field(default_factory=dict)
    changes: tuple[StrategyChange, ...] = ()
    forecast: Forecast | None = None

    versions: dict[str, str] = Field(default_factory=dict)
    files: dict[Literal["steps.jsonl", "trace.json.gz"], str] = Field(default_factory=dict)

    # These are not saved: a folder may be moved, the baseline is another run, and the rest describe one call.
    out: Path | None = Field(default=None, exclude=True)
    baseline: Baseline | None = Field(default=None, exclude=True)
    from_cache: bool = Field(default=False, exclude=True)
    startup_notes: tuple[str, ...] = Field(default=(), exclude=True)

    _trained_model: ModelSource | None = PrivateAttr(default=None)
    _best_model: ModelSource | None = PrivateAttr(default=None)

    # --- building ---

    @classmethod
    def missing(cls, setup: RunSetup) -> RunResult:
        """Return the placeholder for a run of a comparison that has no result, so that a verdict can name it."""
        return cls(setup=setup, error="it has no result: it did not start, or could not save one", interrupted=True)

    def with_setup(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields of `setup`."""
        return self.replace(setup=self.setup.replace(**values))

    def with_quality(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields of `quality`."""
        return self.replace(quality=self.quality.replace(**values))

    def with_timing(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields of `timing`."""
        return self.replace(timing=self.timing.replace(**values))

    def with_traffic(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields of `traffic`."""
        return self.replace(traffic=self.traffic.replace(**values))

    def with_memory(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields of `memory`."""
        return self.replace(memory=self.memory.replace(**values))

    def with_nodes(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields of `nodes`."""
        return self.replace(nodes=self.nodes.replace(**values))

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
        # run.json comes last, so that its presence marks a complete folder.
        write_files_into_folder(folder, {**logs, RUN_FILE: checksummed_json(result.saved_fields())})
        return result

    # --- derived values ---

    @property
    def final_loss(self) -> float | None:
        """The training loss of the last step."""
        return self.quality.losses.get(self.steps)

    @property
    def learning_time(self) -> float:
        """Seconds until the run or its learning-rate schedule ended, on the clock of `time_to_target`."""
        if self.setup.schedule_steps in self.timing.loss_times:
            return self.timing.loss_times[self.setup.schedule_steps]
        return max(self.timing.loss_times.values(), default=self.timing.training_time or 0.0)

    @property
    def least_time_to_target(self) -> float:
        """The time to target or, if the run ended before that, the time that it is known to exceed."""
        if self.timing.time_to_target is not None:
            return self.timing.time_to_target
        return self.learning_time

    @property
    def may_reach_target_later(self) -> bool:
        """Whether the run ended before its target for a reason other than its strategy, such as a limit on steps.

        An error counts if the run had begun to train, as when the data ends, unless it diverged or met a fault.
        """
        if self.timing.time_to_target is not None or self.diverged:
            return False
        if self.error is None or self.interrupted:
            return True
        return self.steps > 0 and not self.setup.injects_faults

    @property
    def is_exact(self) -> bool:
        """Whether the run computes the weights of synchronous training, up to rounding."""
        return self.setup.effect == "exact" or self.exact_as is not None

    @property
    def has_phases(self) -> bool:
        """Whether the step time is split into compute, exposed communication and wait. `train_many` does not."""
        return self.timing.step_time is not None and bool(self.nodes.ranks or self.timing.compute)

    @property
    def covers_period(self) -> bool:
        """Whether a whole period, and so all communication, of the strategy was timed after its warm-up."""
        if 0 < self.steps <= self.setup.warmup_steps:  # the warm-up was timed, for lack of other steps
            return False
        return self.timing.timed_steps >= self.setup.steps_per_period

    @property
    def samples_per_timed_step(self) -> float:
        """The samples that were processed in `step_time`."""
        return self.timing.measured_samples or self.setup.samples_per_step

    @property
    def throughput(self) -> float | None:
        """Samples per second."""
        if not self.setup.samples_per_step or not self.timing.step_time:
            return None
        return self.samples_per_timed_step / self.timing.step_time

    @property
    def efficiency(self) -> float | None:
        """Throughput per worker, as a fraction of that of one worker alone. Only in a comparison."""
        if self.baseline is None or not self.throughput or not self.setup.workers or not self.setup.batch:
            return None
        return self.throughput * self.baseline.step_time / (self.setup.workers * self.setup.baseline_samples)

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
                "result.model is only available on a result that geartrain.train returned\n"
                "  a run that kept its model has it in the subfolder `model` of its folder"
            )
        return self._trained_model

    @property
    def model_folder(self) -> Path | None:
        """The folder with the saved model, or None if the run did not keep it."""
        if self.out is None or self.error or not self.setup.config.get("keep_model"):
            return None
        return self.out / "model"

    @property
    def best_model(self) -> nn.Module:
        """The model of the best checkpoint, in the same form as `model`. Needs `keep_best`."""
        if self._best_model is None:
            raise ConfigurationError("result.best_model is only available from geartrain.train with keep_best")
        return self._best_model.load()

    @property
    def best_model_folder(self) -> Path | None:
        """The folder with the saved `best_model`, or None if the run did not keep one."""
        if self.out is None or self.quality.best_step is None:
            return None
        return self.out / "best-model"

    # --- showing ---

    def record(self) -> dict[str, Any]:
        """Return the run as one row of a table, with None for what was not measured."""
        phases = {
            "compute": self.timing.compute,
            "exposed_communication": self.timing.exposed_communication,
            "wait": self.timing.wait,
            "codec": self.timing.codec,
            "communication": self.timing.communication,
            "hidden_communication": self.timing.hidden_communication,
            "bytes_sent_per_rank": self.traffic.bytes_sent_per_rank,
            "messages_per_rank": self.traffic.messages,
        }
        return {
            "strategy": self.setup.strategy,
            "engine": self.setup.engine,
            "cluster": self.setup.cluster,
            "workers": self.setup.workers,
            "batch": self.setup.batch,
            "seed": self.setup.seed,
            "lr_scale": self.setup.lr_scale,
            "steps": self.steps,
            "lost": len(self.nodes.lost_workers),
            "step_time": self.timing.step_time,
            **(phases if self.has_phases else dict.fromkeys(phases)),
            "residual_memory": self.memory.residual,
            "final_loss": self.final_loss,
            "metric": self.quality.metric,
            "time_to_target": self.timing.time_to_target,
            "steps_to_target": self.quality.steps_to_target,
            "analytical_step_time": self.timing.analytical_step_time,
            "efficiency": self.efficiency,
            "training_time": self.timing.training_time if self.setup.injects_faults else None,
            "training_time_without_events": self.timing.training_time_without_events,
            "time_to_target_without_events": self.timing.time_to_target_without_events,
            **{f"strategy/{name}": value for name, value in self.quality.last_strategy_metrics.items()},
            "out": to_jsonable(self.out),
            "error": self.error,
        }

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain train --json` prints: the content of run.json, the final loss and the folders."""
        content = {
            **self.saved_fields(),
            "final_loss": self.final_loss,
            "out": self.out,
            "model": self.model_folder,
            "best_model": self.best_model_folder,
        }
        return {name: to_jsonable(value) for name, value in content.items()}

    def with_warnings(self, warnings: Sequence[str]) -> RunResult:
        """Return a copy with these among its `warnings` and its `notes`, each one once."""
        new = [warning for warning in dict.fromkeys(warnings) if warning not in self.warnings]
        return self.replace(warnings=(*self.warnings, *new), notes=(*self.notes, *new))

    def headline(self) -> str:
        """Return the first line of the printed result."""
        if self.error:
            return f"Training {self.setup.task} ended after {self.steps} step(s): {self.error}"
        text = f"Trained {self.setup.task} for {self.steps} step(s)"
        if self.quality.metric is not None:
            name = self.quality.metric_name
            if name != TRAINING_SET_LOSS:
                name = f"evaluation {name}"
            text += f": {name} {format_metric(self.quality.metric)}"
        if self.warnings:
            text += f", with {len(self.warnings)} warning(s)"
        return text

    def summary_fields(self) -> list[Paragraph]:
        """Return the labeled lines below the headline."""
        setup = self.setup
        quality = self.quality
        fields = [("Warning", warning) for warning in self.warnings]
        if self.model_folder:
            fields.append(("Model", str(self.model_folder)))
        if self.best_model_folder and quality.best_step and quality.best_metric:
            value = format_metric(quality.evaluations.get(quality.best_step, {}).get(quality.best_metric, math.nan))
            extreme = "lowest" if is_lower_better(quality.best_metric, setup.lower_is_better) else "highest"
            text = f"{self.best_model_folder}: {extreme} {quality.best_metric}, {value} after step {quality.best_step}"
            fields.append(("Best", text))
        workers = f"{setup.workers} worker(s)"
        if self.nodes.job_events:
            workers = f"an elastic job ({workers} on this node)"
        fields.append(("Run", f"{setup.label} on {workers}, global batch {setup.batch}"))
        if self.nodes.job_events:
            fields.append(("Nodes", self._describe_job_events()))
        if not self.changes:
            fields += self.choice.items()
        else:
            change = self.changes[-1]
            text = str(change)
            if len(self.changes) > 1:
                text = f"{len(self.changes)} times, most recently {change}"
            fields.append(("Changed", text))
        if setup.has_clients and setup.steps_per_period > 1:
            fields.append(("Rounds", self._describe_rounds()))
        is_in_headline = len(quality.metrics) == 1 and not self.error
        if quality.metrics.keys() - {TRAINING_SET_LOSS} and not is_in_headline:
            fields.append(("Metrics", f"{format_metrics(quality.metrics)} on the evaluation data"))
        replicas = quality.replica_metrics.get(self.steps, {}).get(quality.metric_name)
        if replicas:
            fields.append(("Replicas", f"{quality.metric_name} of each by itself: {format_metrics(replicas)}"))
        for name, clients in list(summarize_metrics(quality.client_metrics.values(), setup.lower_is_better).items())[
            :1
        ]:
            fields.append(("Clients", f"{name} on the held-out data of each: {format_metrics(clients)}"))
        if self.final_loss is not None:
            fields.append(("Loss", f"{format_metric(self.final_loss)} in the last training step"))
        if quality.strategy_metrics:
            fields.append(("Logged", f"{format_metrics(quality.last_strategy_metrics)}, last values from the strategy"))
        if self.timing.step_time:
            fields.append(("Speed", f"{format_time(self.timing.step_time)} per step ({setup.engine})"))
        if self.resumed_from:
            fields.append(("Resumed", f"from step {self.resumed_from}"))
        for note in self.notes:
            if note not in self.warnings:
                fields.append(("Note", note))
        for rank, reason in self.nodes.lost_workers.items():
            fields.append(("Note", f"worker {rank} {reason}; the others continued without it"))
        return [Paragraph(text, label=label) for label, text in fields]

    def without_startup_text(self) -> Self:
        """Return a copy to print after the progress display, which began with `startup_notes` and `choice`.

        It still names the chosen strategy, and keeps all `warnings`, because they qualify the result.
        """
        notes = tuple(note for note in self.notes if note not in self.startup_notes)
        choice = {}
        if self.chosen is not None:
            choice["Chose"] = self.chosen
        return self.replace(notes=notes, choice=choice)

    def _describe_job_events(self) -> str:
        """Count the events by kind, and name only the latest faults, since a long job may have hundreds."""
        events = self.nodes.job_events
        counts = Counter(event["kind"] for event in events)
        parts = [", ".join(f"{count} {kind}" for kind, count in counts.items())]
        faults = [event for event in events if event["kind"] in ("failed", "evicted", "rejected", "rolled back")]
        for event in faults[-_MAX_SHOWN_FAULTS:]:
            parts.append(describe_event(event["name"], event["kind"], event["step"]))
        return escape_control_characters("; ".join(parts))  # other nodes have chosen the names

    def _describe_rounds(self) -> str:
        fields = self.setup.config.get("strategy_fields", {})
        rounds, rest = divmod(max(0, self.steps - fields.get("warmup", 0)), self.setup.steps_per_period)
        text = f"{rounds}, each of {self.setup.steps_per_period} steps"
        if rest:
            text += f", and one that ended after {rest} step(s)"
        return text

    def to_html(self) -> str:
        """Return the summary and the learning curves as a self-contained HTML document."""
        render: Callable[[RunResult], str] = load_renderer("training_page")
        return render(self)

    def __repr__(self) -> str:
        lines = [field.terminal_text() for field in self.summary_fields()]
        return "\n".join([wrap_text(self.headline()), "", *lines])

    __str__ = __repr__  # pydantic would list all fields


def main_metric_name(results: Sequence[RunResult]) -> str:
    """Return the name of the main metric of the first result that has one."""
    for result in results:
        if result.quality.metrics:
            return result.quality.metric_name
    return "metric"
