"""`RunOptions`: how to execute a run, as opposed to what it trains and where."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, NeedsFixedJobError, UnitError
from geartrain.common.options import Option, Placeholder
from geartrain.common.resource_limits import MAX_SEED, check_int_range
from geartrain.common.storage import is_in_memory, is_remote, parse_location, reject_url
from geartrain.common.units import parse_time
from geartrain.core.node_role import NodeRole
from geartrain.network.invite import Invite
from geartrain.runtime.launch.launch import current_launch
from geartrain.trainer.callbacks import Callback, CallbackLike, StepMetrics
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.elastic_config import check_can_join
from geartrain.trainer.run.arguments import argument_type_error, check_positive_number, check_target, require_int
from geartrain.trainer.run.config import DEFAULT_CHECKPOINT_EVERY, OPTION_SPECS, TrainingOptions, option_values
from geartrain.trainer.run.run import BaseRun
from geartrain.trainer.trackers.live import TrackerChoice

SOME_FOLDER = Option("out", Placeholder("DIR"))


@dataclass(frozen=True, kw_only=True)
class RunOptions(TrainingOptions):
    """The options of one run: the training options, validated, and those that a comparison adds.

    Attributes:
        steps: The total number of steps. With `epochs`, it is 0 until the batch size is known.
        out: The folder for this run's files, which may be a URL. The caller creates and locks it.
        name: Tells the run from the others of its comparison, or of `train_many`.
        keep_model: Collect the model at the end, and save it if there is a folder.
        seed_varies: Whether a comparison repeats the run with other seeds.
        batch_varies, is_tuned, given_steps, schedule_steps: See `RunSetup`.
        is_trial: Whether a comparison has added the run to tune one worker or a strategy.
        count_evaluation, target_loss, target_metric: The options of a comparison that have these names.
    """

    # Narrower types than the user may give.
    steps: int = 0
    out: Path | None = None
    checkpoint_every: int | str = 0
    callbacks: Sequence[Callback] = ()

    name: str = ""
    keep_model: bool = False

    seed_varies: bool = False
    batch_varies: bool = False
    is_tuned: bool = False
    given_steps: int | None = None
    schedule_steps: int | None = None
    is_trial: bool = False
    count_evaluation: bool = False
    target_loss: float | None = None
    target_metric: float | None = None

    @classmethod
    def for_training(cls, given: TrainingOptions) -> RunOptions:
        """Return the options of a run that keeps its model. Raises `ConfigurationError` if one is invalid."""
        if (given.steps is None) == (given.epochs is None):
            raise ConfigurationError(
                "give the length of the training as either {} or {}", Option("steps"), Option("epochs")
            )
        values = option_values(given, TrainingOptions)
        values["out"] = as_folder(given.out, allow_url=True)
        values["callbacks"] = as_callbacks(given.callbacks)
        if given.steps is None:
            check_positive_number("epochs", given.epochs)
            values["steps"] = 0
        if given.lr_scale is not None:
            check_positive_number("lr_scale", given.lr_scale)
            values["lr_scale"] = float(given.lr_scale)  # NumPy's numbers cannot be saved as JSON
        if given.checkpoint_every is None:
            values["checkpoint_every"] = 0 if given.out is None else DEFAULT_CHECKPOINT_EVERY
        return cls(**values, keep_model=True)

    def __post_init__(self) -> None:
        for option in fields(self):
            value = getattr(self, option.name)
            if option.type == "int":
                self._check_integer(option.name)
            elif option.type == "bool" and not isinstance(value, bool):
                raise argument_type_error(option.name, value, "True or False")
        if self.progress is not None and not isinstance(self.progress, bool):
            raise argument_type_error("progress", self.progress, "True or False; a function belongs in callbacks")
        check_int_range(Option("seed"), self.seed, minimum=0, maximum=MAX_SEED)
        self._check_checkpoint_interval()
        self._check_retention()
        for name in ("target_loss", "target_metric"):
            check_target(name, getattr(self, name))
        if self.count_evaluation and self.targets is None:
            raise ConfigurationError(
                "{} has no effect without {} or {}",
                Option("count_evaluation", True),
                Option("target_metric"),
                Option("evaluate_every"),
            )

    def _check_integer(self, name: str) -> None:
        value = require_int(name, getattr(self, name))
        object.__setattr__(self, name, value)  # NumPy's integers cannot be saved as JSON
        minimum = OPTION_SPECS[name].minimum
        is_derived = name == "steps" and self.epochs is not None
        if minimum is not None and not is_derived:
            check_int_range(Option(name), value, minimum)

    def _check_checkpoint_interval(self) -> None:
        if not isinstance(self.checkpoint_every, str):
            self._check_integer("checkpoint_every")
            return
        try:
            is_valid = self.checkpoint_seconds > 0
        except UnitError:
            is_valid = False
        if not is_valid:
            raise ConfigurationError(
                '{} must be a number of steps or a positive duration such as "30 min", got {!r}',
                Option("checkpoint_every"),
                self.checkpoint_every,
            )

    def _check_retention(self) -> None:
        if self.keep_best is not None and not isinstance(self.keep_best, str):
            raise argument_type_error("keep_best", self.keep_best, 'the name of a metric, such as "loss"')
        if self.keep_best is not None and not self.evaluate_every:
            raise ConfigurationError(
                "{} needs evaluations to choose from: give {}",
                Option("keep_best", self.keep_best),
                Option("evaluate_every", Placeholder("N")),
            )
        has_retention = self.keep_best is not None or self.keep_checkpoints != TrainingOptions.keep_checkpoints
        if has_retention and not self.checkpoint_every:
            raise ConfigurationError(
                "{} and {} need checkpoints: give {}, and do not set {} to 0",
                Option("keep_checkpoints"),
                Option("keep_best"),
                SOME_FOLDER,
                Option("checkpoint_every"),
            )

    @property
    def checkpoint_steps(self) -> int:
        """The steps between checkpoints, or 0 if they are not saved by steps."""
        return 0 if isinstance(self.checkpoint_every, str) else self.checkpoint_every

    @property
    def checkpoint_seconds(self) -> float:
        """The seconds between checkpoints, or 0 if they are not saved by time."""
        return parse_time(self.checkpoint_every) if isinstance(self.checkpoint_every, str) else 0.0

    @property
    def trackers(self) -> list[TrackerChoice]:
        """The trackers that `log_to` names. Raises `ConfigurationError` if it is invalid."""
        if self.log_to is None:
            return []
        names = [self.log_to] if isinstance(self.log_to, str) else self.log_to
        if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
            raise argument_type_error("log_to", self.log_to, '"tensorboard", "wandb", "mlflow", or a list of them')
        return [TrackerChoice.parse(name) for name in dict.fromkeys(names)]

    @property
    def has_target(self) -> bool:
        """Whether training stops at a loss or a metric."""
        return self.target_loss is not None or self.target_metric is not None

    @property
    def targets(self) -> StoppingTargets | None:
        """The trainer's configuration of early stopping and periodic evaluation, or None if there is neither."""
        if not self.has_target and not self.evaluate_every:
            return None
        return StoppingTargets(
            loss=self.target_loss,
            metric=self.target_metric,
            evaluate_every=self.evaluate_every,
            count_evaluation=self.count_evaluation,
            evaluate_last_step=self.keep_best is not None,
        )

    def _check_folder(self) -> None:
        """Raise `ConfigurationError` if an option needs a folder, and there is none."""
        if self.out is not None:
            return
        if any(tracker.needs_run_folder for tracker in self.trackers):
            raise ConfigurationError(
                "TensorBoard needs a folder: give {}, or {}", SOME_FOLDER, Option("log_to", "tensorboard:FOLDER")
            )
        if self.checkpoint_every:
            raise ConfigurationError("{} needs a folder to write to: give {}", Option("checkpoint_every"), SOME_FOLDER)
        if self.resume:
            raise ConfigurationError("{} needs the folder to continue in: give {}", Option("resume", True), SOME_FOLDER)

    def check_checkpoints_by_steps(self) -> None:
        """Raise `ConfigurationError` if checkpoints are to be saved by time."""
        if self.checkpoint_seconds:
            raise ConfigurationError(
                "{}: a duration applies only to training with {}; give a number of steps",
                Option("checkpoint_every", self.checkpoint_every),
                Option("engine", "real"),
            )

    @property
    def node_role(self) -> NodeRole:
        """What this launch is in its job."""
        if self.join is None:
            return NodeRole.FIXED
        return NodeRole.MAIN if self.main else NodeRole.HELPER

    def check_join(self, run: BaseRun) -> None:
        """Raise `ConfigurationError` if `run` cannot be a node of an elastic job."""
        if not isinstance(self.join, str | Path):
            raise argument_type_error("join", self.join, "an invite or its path")
        if self.main is not None and not isinstance(self.main, bool):
            raise argument_type_error("main", self.main, "True or False")
        if run.engine != "real":
            raise ConfigurationError("{} applies only to {}", Option("join"), Option("engine", "real"))
        if self.epochs is not None and run.task is not None and run.task.local_data:
            raise ConfigurationError(
                "with {} and local data, an epoch depends on which nodes are present; give {} instead of {}",
                Option("join"),
                Option("steps"),
                Option("epochs"),
            )
        if run.task is not None:
            try:
                check_can_join(run.strategy, run.task, run.workers)
            except ConfigurationError as error:
                raise NeedsFixedJobError(*error.args) from None
        if self.micro_batch is not None:
            self._check_integer("micro_batch")
        Invite.load(self.join)

    def check(self, run: BaseRun) -> None:
        """Raise `ConfigurationError` if an option does not apply to `run`."""
        run.check_options(device=self.device, saves_or_evaluates=bool(self.checkpoint_every or self.targets))
        self._check_folder()
        for tracker in self.trackers:
            tracker.check()
        if run.task is not None:
            for callback in self.callbacks:
                callback.check(run.task, self.evaluate_every)
        if self.out is not None and is_in_memory(self.out) and run.engine != "simulated":
            raise ConfigurationError(
                "{} is in the memory of this process, which the workers do not see; give a folder or a bucket",
                Option("out", str(self.out)),
            )
        if run.engine != "real":
            self.check_checkpoints_by_steps()
        if self.join is not None:
            self.check_join(run)
        elif self.main:
            raise ConfigurationError("{} applies only to {}", Option("main", True), Option("join"))
        elif self.micro_batch is not None:
            raise ConfigurationError(
                "{} applies only to {}; with fixed shares, give the strategy num_microbatches",
                Option("micro_batch"),
                Option("join"),
            )
        if self.compile and run.engine != "real":
            raise ConfigurationError("{} applies only to {}", Option("compile", True), Option("engine", "real"))


def as_folder(out: str | Path | None, *, allow_url: bool = False) -> Path | None:
    """Return the argument `out` as a path. Raises `ConfigurationError` for another type or an unusable URL."""
    if out is None:
        return None
    if not isinstance(out, str | Path) and not is_remote(out):
        raise argument_type_error("out", out, "the path of a folder")
    if not allow_url and not current_launch().is_on_pool:  # see `share_folder`
        reject_url(out)
    return parse_location(out)


class _FunctionCallback(Callback):
    def __init__(self, function: Callable[[StepMetrics], Any]) -> None:
        self._function = function

    def on_log(self, metrics: StepMetrics) -> Any:
        return self._function(metrics)


def as_callbacks(argument: CallbackLike | Iterable[CallbackLike]) -> tuple[Callback, ...]:
    """Return the argument `callbacks` as objects. Raises `ConfigurationError` if it holds anything else."""
    items = list(argument) if isinstance(argument, list | tuple) else [argument]
    callbacks = []
    for item in items:
        if isinstance(item, Callback):
            _check_event_names(item)
            callbacks.append(item)
        elif callable(item) and not isinstance(item, type):
            callbacks.append(_FunctionCallback(item))
        else:
            raise argument_type_error("callbacks", item, "an instance of geartrain.Callback, a function, or a list")
    return tuple(callbacks)


def _check_event_names(callback: Callback) -> None:
    """Raise `ConfigurationError` for a method like Lightning's `on_train_batch_end`, which would never be called."""
    events = [name for name in vars(Callback) if name.startswith("on_")]
    for name in dir(type(callback)):
        if name.startswith("on_") and name not in events and callable(getattr(type(callback), name)):
            raise ConfigurationError(
                f"{type(callback).__name__}.{name} would never be called; the events are {', '.join(events)}"
            )
