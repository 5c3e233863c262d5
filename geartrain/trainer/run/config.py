"""The one declaration of the training options.

The signatures and docstrings of `train` and `train_many`, the flags of `geartrain train`, the keys of its config file
and `RunOptions` all come from these fields. `--help` reads them, so this module imports nothing slow.
"""

from __future__ import annotations

import functools
import inspect
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar, cast

if TYPE_CHECKING:
    from geartrain.trainer.callbacks import CallbackLike
    from geartrain.trainer.run.arguments import StrategyLike, TaskLike

DEFAULT_CHECKPOINT_EVERY = 500


class ClusterDescription(Protocol):
    """A cluster object of the simulator. The training library only passes it on."""

    @property
    def name(self) -> str: ...


@dataclass(frozen=True)
class OptionSpec:
    """What is declared of an option besides its type and default.

    Attributes:
        help: Its description, in Python and on the command line. Other options are named in backticks.
        details: What only the docstring adds.
        metavar: The placeholder for the value of its flag. None if it has no flag.
        minimum: The least value of an integer.
    """

    help: str
    details: str = ""
    metavar: str | None = "N"
    minimum: int | None = None


def _option(default: Any, help: str, *, is_secret: bool = False, **spec: Any) -> Any:
    return field(default=default, repr=not is_secret, metadata={"spec": OptionSpec(help, **spec)})


@dataclass(frozen=True, kw_only=True)
class DistributionOptions:
    """How and where the work is distributed. With a task, these make a run."""

    strategy: StrategyLike | None = _option(
        None,
        "A strategy (geartrain list strategies). Default: ddp, or single for one worker.",
        details='For example "fsdp" or `geartrain.DiLoCo(period=50)`.',
        metavar="NAME",
    )
    workers: int | None = _option(
        None, "Number of workers. Default: the launcher's processes, else one per GPU in a real run, else 1."
    )
    batch: int | None = _option(
        None,
        "Global batch size, over all workers. Default: that of the resumed or joined job, else 32 per worker.",
        details="See `Task.batch_per_worker`.",
    )
    batch_split: str | None = _option(
        None,
        "Give every worker an equal share of the batch, or one in proportion to its speed. Default: as the cluster "
        "file says, else equal.",
        details='It is "equal" or "speed". Real workers measure their speeds when they start or resume. '
        "In an elastic job it applies within the node; the nodes' shares always follow their speeds.",
        metavar="equal|speed",
    )
    engine: str = _option("real", "real, or simulated or emulated with `cluster`.", metavar="NAME")
    cluster: str | Path | ClusterDescription = _option(
        "local", "The cluster to simulate or emulate.", metavar="NAME|FILE"
    )


@dataclass(frozen=True, kw_only=True)
class TrainingOptions:
    """How long to train, and what to evaluate, save and log, as the user gives it. `RunOptions` validates them."""

    steps: int | None = _option(None, "Total number of optimizer steps, including those before a resume.", minimum=1)
    epochs: float | None = _option(
        None,
        "Total passes over the data, instead of `steps`.",
        details="A pass omits the samples that do not fill a batch.",
    )
    lr_scale: float | None = _option(
        None,
        "Multiply the task's learning rates by this. Default: that of the resumed run, else 1.",
        details="It applies to the whole schedule.",
        metavar="X",
    )
    seed: int = _option(0, "Seed for the weights, the data order and dropout.")
    evaluate: bool = _option(True, "Evaluate the final model.")
    evaluate_every: int = _option(0, "Steps between evaluations during training; 0: none.", minimum=0)

    out: str | Path | None = _option(
        None,
        "Folder or bucket for the checkpoints and the final model.",
        details="It also gets the result, the logs and these arguments as a config file. All machines must have "
        'access to it. A bucket is an fsspec URL, such as "s3://bucket/run".',
        metavar="DIR|URL",
    )
    checkpoint_every: int | str | None = _option(
        None,
        f'Steps between checkpoints in `out`, or a time like "30 min"; 0: none. Default: {DEFAULT_CHECKPOINT_EVERY}.',
        details="Unless it is 0, one more is saved after the last step, and on Ctrl-C, SIGTERM or SIGUSR1.",
        metavar="N|TIME",
        minimum=0,
    )
    keep_checkpoints: int = _option(2, "Number of recent checkpoints to keep.", minimum=1)
    keep_best: str | None = _option(
        None,
        "Also keep the model with the best value of this metric, in the subfolder best-model.",
        details="Every evaluation then saves a checkpoint; see `RunResult.best_model`. Needs `evaluate_every`. "
        "Default: that of the resumed run.",
        metavar="METRIC",
    )
    background_checkpoints: bool = _option(
        True,
        "Continue training while a checkpoint is written.",
        details="It takes a copy of each worker's state in host memory.",
    )
    resume: bool = _option(False, "Continue from the last valid checkpoint in `out`, or start if `out` is unused.")
    overwrite: bool = _option(False, "Replace an earlier run in `out`.")

    device: str | None = _option(
        None,
        "Compute on cpu, cuda (also for ROCm) or mps. Default: the GPU for real processes if there is one, "
        "otherwise cpu.",
        details="Real workers need a GPU each. Simulated ones share one device.",
        metavar="NAME",
    )
    compile: bool = _option(False, "Compile each block of the model with torch.compile.")
    timeout: str | None = _option(
        None, 'End a run that makes no progress for this long. Default: "10 min".', metavar="TIME"
    )
    join: str | Path | None = _option(
        None,
        "Join an elastic job as one node: the invite from `geartrain invite`, or its path. Default: $GEARTRAIN_JOIN.",
        is_secret=True,
        details="`workers` and `out` are then those of this node.",
        metavar="INVITE",
    )
    main: bool | None = _option(
        None,
        "Be the main node of the elastic job, which decides and writes the results. Default: $GEARTRAIN_MAIN.",
        details="A job needs exactly one. It trains alone until others join.",
    )
    micro_batch: int | None = _option(
        None,
        "In an elastic job, the most samples per forward pass on this node. Default: as if it trained alone.",
        details="A larger share is accumulated.",
        minimum=1,
    )

    callbacks: CallbackLike | Sequence[CallbackLike] = _option(
        (),
        "`Callback` objects, or functions that serve as `Callback.on_log`.",
        details="They run in this process; under a launcher, in the first one.",
        metavar=None,
    )
    log_to: str | Sequence[str] | None = _option(
        None,
        "Send live curves to tensorboard[:FOLDER], wandb[:PROJECT] or mlflow[:EXPERIMENT], or to several.",
        details='By default, they go to the subfolder `tensorboard` of the run, or under the name "geartrain".',
        metavar="TRACKER",
    )
    log_every: int = _option(10, "Steps between logs of the loss and other metrics.", minimum=1)
    progress: bool | None = _option(
        None, "Show the step and the loss on stderr. Default: in a terminal or notebook.", metavar=None
    )


@dataclass(frozen=True)
class TrainConfig(TrainingOptions, DistributionOptions):
    """The arguments of `train`."""

    task: TaskLike


@dataclass(frozen=True)
class TrainManyConfig(TrainingOptions, DistributionOptions):
    """The arguments of `train_many`."""

    tasks: Mapping[str, TaskLike]
    _: KW_ONLY
    layer_groups: int | None = _option(
        None,
        "Keep the models in host memory and share the GPUs, by this many groups of layers (SHARP).",
        details="It replaces `strategy`, and needs all devices on one machine. A free device runs the next group of "
        "the model with the longest remaining time, and prefetches another. The CPU updates and evaluates.",
        minimum=2,
    )


OPTION_SPECS: dict[str, OptionSpec] = {
    option.name: option.metadata["spec"] for option in fields(TrainManyConfig) if option.metadata
}
"""All training options by name."""


def option_values(config: object, group: type[Any]) -> dict[str, Any]:
    """Return the values in `config` of the options that the dataclass `group` declares."""
    return {option.name: getattr(config, option.name) for option in fields(group)}


_Params = ParamSpec("_Params")
_Config = TypeVar("_Config")
_Result = TypeVar("_Result")


def takes_fields_of(
    config_class: Callable[_Params, _Config],
) -> Callable[[Callable[[_Config], _Result]], Callable[_Params, _Result]]:
    """Decorate a function of one config, so that callers, `help` and type checkers see its fields as the arguments.

    The options are added to the `Args:` of the docstring, which `Raises:` must follow.
    """

    def decorate(function: Callable[[_Config], _Result]) -> Callable[_Params, _Result]:
        signature = inspect.signature(config_class).replace(return_annotation=function.__annotations__["return"])

        @functools.wraps(function)
        def call(*args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
            try:
                config = config_class(*args, **kwargs)
            except TypeError as error:  # it names a class that the caller has never seen
                raise TypeError(str(error).replace(f"{config_class.__name__}.__init__", function.__name__)) from None
            return function(config)

        entries = []
        documented = {option.name for option in fields(cast("Any", config_class)) if option.metadata}
        for name in signature.parameters:
            if name in documented:
                spec = OPTION_SPECS[name]
                text = f"{name}: {spec.help} {spec.details}"
                entries += textwrap.wrap(text, width=112, initial_indent=" " * 4, subsequent_indent=" " * 8)
        head, raises, tail = (inspect.getdoc(function) or "").partition("\n\nRaises:")
        call.__doc__ = "\n".join([head, *entries]) + raises + tail
        cast("Any", call).__signature__ = signature
        return call

    return decorate
