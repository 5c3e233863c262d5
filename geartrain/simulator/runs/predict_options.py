"""`PredictOptions`, the arguments of `geartrain.predict`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

from geartrain.common.errors import ConfigurationError, TaskError, UnknownNameError
from geartrain.common.options import Option
from geartrain.common.resource_limits import check_int_range
from geartrain.common.units import parse_bandwidth
from geartrain.core.framework import FrameworkSpec
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.models.workload_options import parse_workload_spec
from geartrain.simulator.progress_display import ProgressOption
from geartrain.simulator.runs import arguments
from geartrain.simulator.runs.arguments import ClusterLike, WorkloadLike
from geartrain.simulator.workload.spec import Workload, WorkloadSpec
from geartrain.trainer.run.arguments import (
    StrategyLike,
    TaskLike,
    argument_type_error,
    require_int,
    resolve_task,
    validate_batch_size,
)

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task

_OPTIMIZER_BY_TRAINER_NAME = {
    **dict.fromkeys(("adamw_torch", "adamw_torch_fused"), "adamw"),
    **dict.fromkeys(("adamw_8bit", "adamw_bnb_8bit", "paged_adamw_8bit"), "adamw8bit"),
}


def custom_task_advice() -> str:
    """Return how to predict a job that the built-in workloads do not cover."""
    return f"To predict another model or loss, write a geartrain.Task and pass {Option('task', 'FILE.py:NAME')}."


@dataclass(frozen=True, kw_only=True)
class PredictOptions:
    """What is trained, how, and on which hardware. `geartrain.predict` describes the fields."""

    workload: WorkloadLike | None = field(default=None, kw_only=False)
    task: TaskLike | None = None
    lora: bool = False
    qlora: bool = False
    lora_rank: int | None = None
    seq_len: int | None = None
    image_size: int | None = None
    dtype: str | None = None
    optimizer: str | None = None
    micro_batch: int | None = None
    gradient_checkpointing: bool | None = None
    fused_loss: bool | None = None
    framework: str | FrameworkSpec | None = None
    gpu: str | Iterable[str] | None = None
    cluster: ClusterLike | Iterable[ClusterLike] | None = None
    workers: int | Iterable[int] | None = None
    bandwidth: str | Iterable[str] | None = None
    strategies: StrategyLike | Iterable[StrategyLike] | None = None
    batch: int | None = None
    batch_per_worker: int | None = None
    batch_split: str | None = None
    compute: str | ComputeModel | None = None
    measured_step_time: str | float | None = None
    steps: int | None = None
    simulate: bool = False
    progress: ProgressOption = None

    def __post_init__(self) -> None:
        if self.batch is not None:
            validate_batch_size(self.batch)
        for name in ("lora_rank", "seq_len", "image_size", "micro_batch"):
            if getattr(self, name) is not None:
                value = require_int(name, getattr(self, name))
                check_int_range(Option(name), value, minimum=1)
                object.__setattr__(self, name, value)  # it may have been a NumPy integer
        for name in ("lora", "qlora", "gradient_checkpointing", "fused_loss"):
            if getattr(self, name) not in (None, True, False):
                raise argument_type_error(name, getattr(self, name), "true or false")

    @cached_property
    def parsed_workload(self) -> WorkloadSpec | Workload | None:
        """`workload` with the fields that change its trace, which replace the options that follow its name.

        A module is traced here. A name is traced for each cluster, whose devices determine its defaults.
        """
        if not isinstance(self.workload, str):
            for name in ("lora", "qlora", "lora_rank", "seq_len", "image_size", "dtype", "optimizer"):
                if getattr(self, name):
                    raise ConfigurationError("{} needs the name of a model, like Qwen/Qwen3-8B", Option(name))
            return None if self.workload is None else arguments.resolve_workload(self.workload)
        if self.workload.endswith((".yaml", ".yml", ".sh")):
            raise TaskError("{} is another trainer's file, not a model", self.workload)
        tuning = "lora" if self.lora else None
        prepares_itself = self.qlora and self.parsed_framework == FrameworkSpec("unsloth")
        optimizer = None if self.optimizer is None else str(self.optimizer)
        return parse_workload_spec(self.workload).with_options(
            tuning="qlora" if self.qlora else tuning,
            lora_rank=self.lora_rank,
            prepare_for_kbit=False if prepares_itself else None,
            seq_len=self.seq_len,
            image_size=self.image_size,
            dtype=None if self.dtype is None else str(self.dtype),
            optimizer=_OPTIMIZER_BY_TRAINER_NAME.get(str(optimizer), optimizer),
        )

    @cached_property
    def parsed_task(self) -> Task | None:
        """`task` as an object."""
        return None if self.task is None else resolve_task(self.task)

    @cached_property
    def parsed_framework(self) -> FrameworkSpec | None:
        """`framework` with its options as values."""
        return None if self.framework is None else arguments.resolve_framework(self.framework)

    @cached_property
    def parsed_bandwidths(self) -> list[float]:
        """`bandwidth` in bytes per second, without duplicates. It is empty if none was given."""
        if self.bandwidth is None:
            return []
        given = self.bandwidth.split(",") if isinstance(self.bandwidth, str) else self.bandwidth
        texts = list(given) if isinstance(given, Iterable) else []
        if not texts or not all(isinstance(text, str) for text in texts):
            raise argument_type_error("bandwidth", self.bandwidth, "one or more values with a unit, like '10 Gbit/s'")
        bandwidths = [parse_bandwidth(text.strip()) for text in texts]
        if min(bandwidths) <= 0:
            raise ConfigurationError("{} must be above zero", Option("bandwidth"))
        return list(dict.fromkeys(bandwidths))

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Add advice to errors about a model, a method or a trainer that cannot be predicted."""
        try:
            yield
        except (UnknownNameError, TaskError) as error:
            if self.image_size and "'image_size'" in str(error):
                raise ConfigurationError(
                    "{} cannot change {}; name an image model of timm or Hugging Face, like timm:resnet50",
                    Option("image_size"),
                    self.workload,
                ) from None
            is_other_mistake = getattr(error, "kind", "").startswith(("device", "cluster", "option", "strategy"))
            if self.workload is not None and not is_other_mistake:
                error.add_note(f"  {custom_task_advice()}")
            raise
