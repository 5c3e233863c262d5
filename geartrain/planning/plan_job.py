"""`PlanJob`, the job that `geartrain.plan` was given, and the search that it asks for on each kind of hardware."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from geartrain.auto.layout_search.space import LAYOUTS_BY_FRAMEWORK, LayoutSearchSpace
from geartrain.common.errors import ConfigurationError, PlacementError
from geartrain.common.options import Option
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.splits import DEFAULT_BATCH_PER_WORKER
from geartrain.planning.batch_size import allowed_local_batch_sizes, default_lm_batch_size
from geartrain.planning.emit.registry import EMIT_TARGETS, framework_for_target
from geartrain.planning.job import JobConfig
from geartrain.planning.job_length import JobLength, length_in_examples, length_in_tokens, length_of_task, parse_epochs
from geartrain.planning.limits import Limits
from geartrain.planning.predict.memory_remedy import (
    can_use_8bit_optimizer,
)
from geartrain.planning.quantities import parse_deadline
from geartrain.planning.settings import (
    TRANSFORMERS,
    can_fuse_loss,
    is_fine_tune,
    with_settings,
)
from geartrain.planning.types import PlanRequest
from geartrain.simulator.cluster import Cluster, Placement, typical_cluster
from geartrain.simulator.cluster.amounts import parse_dollars
from geartrain.simulator.cluster.gpu_prices import PricesLike
from geartrain.simulator.progress_display import ProgressOption
from geartrain.simulator.runs import arguments
from geartrain.simulator.runs.arguments import ClusterLike
from geartrain.simulator.runs.run import Run
from geartrain.simulator.workload.spec import Workload, WorkloadSpec


@dataclass(frozen=True, kw_only=True)
class PlanJob(JobConfig):
    """The arguments of `plan`. Each is parsed once, when it is first needed."""

    cluster: ClusterLike | None = None
    tokens: float | str | None = None
    examples: float | str | None = None
    data: str | Path | None = None
    epochs: float | None = None
    max_time: float | str | None = None
    budget: float | str | None = None
    price: PricesLike | None = None
    emit: str | None = None
    min_efficiency: float = 0.0
    progress: ProgressOption = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.min_efficiency <= 1:
            raise ConfigurationError(
                "{} is out of range; give a number from 0 to 1", Option("min_efficiency", self.min_efficiency)
            )

    @cached_property
    def limits(self) -> Limits:
        """The deadline and the budget."""
        seconds = parse_deadline(self.max_time) if isinstance(self.max_time, str) else self.max_time
        if seconds is not None and not seconds > 0:
            raise ConfigurationError("{} is not a positive time; write it like 24h", Option("max_time", self.max_time))
        usd = None if self.budget is None else parse_dollars(self.budget)
        if self.budget is not None and usd is None:
            raise ConfigurationError("{} is not a positive number of USD, like 200", Option("budget", self.budget))
        limits = Limits(max_time=seconds, budget=usd)
        if limits != Limits() and self.length is None:
            raise ConfigurationError(
                "{} needs the length of the job; give {}, {} or {}",
                Option("budget" if seconds is None else "max_time"),
                Option("tokens"),
                Option("examples"),
                Option("data"),
            )
        return limits

    @cached_property
    def length(self) -> JobLength | None:
        """The length of the job, if it was given."""
        sizes = {"tokens": self.tokens, "examples": self.examples, "data": self.data}
        given = [Option(name) for name, value in sizes.items() if value is not None]
        if len(given) > 1:
            raise ConfigurationError("{} and {} both give the size of the dataset; leave out one", given[0], given[1])
        passes = parse_epochs(self.epochs)
        if self.tokens is not None:
            return length_in_tokens(self.tokens, passes)
        if self.examples is not None:
            return length_in_examples(self.examples, passes)
        if self.data is not None:
            length, _ = self._measured_data
            return length
        if self.epochs is None:
            return None
        if self.parsed_task is None:
            raise ConfigurationError(
                "{} needs the size of the dataset; give {}, {} or {}", Option("epochs"), *map(Option, sizes)
            )
        return length_of_task(self.parsed_task, passes)

    @property
    def planned_workload(self) -> WorkloadSpec | Workload | None:
        """The workload, with the sequence length and the attention mask that `data` needs."""
        if self.data is None:
            return self.parsed_workload
        _, workload = self._measured_data
        return workload

    @cached_property
    def _measured_data(self) -> tuple[JobLength, WorkloadSpec | Workload]:
        from geartrain.planning.dataset_length import measure_dataset  # slow to import

        return measure_dataset(str(self.data), self, self.planned_framework or EAGER, parse_epochs(self.epochs))

    @cached_property
    def planned_framework(self) -> FrameworkSpec | None:
        """The framework that was given, or that `emit` or `data` implies."""
        if self.emit:
            return framework_for_target(self.emit, self.parsed_framework)
        if self.data:
            return self.parsed_framework or TRANSFORMERS
        return self.parsed_framework

    def build_request(self, hardware: str | Cluster, workers: int, uniform_only: bool) -> PlanRequest:
        """Return the planner's input for `workers` devices of a GPU type or a cluster."""
        cluster = build_cluster(hardware, workers)
        gpu = hardware if isinstance(hardware, str) else None
        if _is_heterogeneous(cluster, workers) and not self.emit:
            cluster = arguments.resolve_cluster(cluster, "speed")
        spec = Run(
            workload=self.planned_workload,
            task=self.parsed_task,
            cluster=cluster,
            workers=workers,
            batch=self.batch,
            compute=self.compute,
            framework=self.planned_framework,
        ).to_spec()
        if spec.framework is None and is_fine_tune(spec.workload):
            spec = replace(spec, framework=TRANSFORMERS)
        if not spec.framework_profile.is_eager:  # only geartrain's trainer splits a batch by speed
            cluster = build_cluster(hardware, workers)
        spec = with_settings(spec, None, None, self.fused_loss)
        has_settings = self.micro_batch is not None or self.gradient_checkpointing is not None
        layouts_only = gpu is not None or not spec.framework_profile.is_eager or has_settings
        layout_space = framework_layouts(spec.framework_profile.name, spec.workload, self.emit)
        layout_space = replace(layout_space, microbatch_size=self.micro_batch)
        if cluster.server_link is not None:
            layout_space = replace(layout_space, axes=(), shards_state=False, per_layer_plans=False)
        if self.gradient_checkpointing is not None:
            layout_space = replace(layout_space, checkpoints=("full" if self.gradient_checkpointing else "none",))
        given = spec.workload.given_options
        is_optimizer_open = spec.workload.spec is not None and given.get("optimizer") is None
        chooses_optimizer = spec.framework_profile.name == "transformers" and is_optimizer_open
        if given.get("activation_checkpoint") is not None:  # the user has chosen, and the search must not add to it
            layout_space = replace(layout_space, checkpoints=("none",))
        return PlanRequest(
            workload=spec.workload,
            cluster=cluster,
            gpu=gpu,
            ranks=workers,
            task_kind=None if self.parsed_task is None else self.parsed_task.kind,
            batch=self._choose_batch(spec.workload, workers),
            local_batch_sizes=self.local_batch_sizes(workers),
            compute_model=spec.compute_model,
            framework=spec.framework,
            may_fuse_loss=self.fused_loss is None and can_fuse_loss(spec.workload, spec.assumed_framework),
            may_use_8bit_optimizer=chooses_optimizer and can_use_8bit_optimizer(spec.workload, cluster.nodes[0].device),
            min_efficiency=self.min_efficiency,
            layouts_only=layouts_only,
            uniform_only=uniform_only or has_settings,
            num_alternatives=0 if uniform_only else PlanRequest.num_alternatives,
            layout_space=layout_space,
        )

    def local_batch_sizes(self, workers: int) -> tuple[int, ...]:
        """Return the batch sizes per worker from which the planner may choose."""
        total_samples = self.length.total(seq_len=0) if self.length else math.inf
        return allowed_local_batch_sizes(workers, total_samples)

    def _choose_batch(self, workload: Workload, workers: int) -> int | None:
        """Return the global batch size, or None to let the planner search for one."""
        reads_tokens = workload.recipe.seq_len > 0
        if self.length and self.length.tokens and not reads_tokens:
            raise ConfigurationError(
                "{} does not read tokens; instead of {}, give {}", workload.name, Option("tokens"), Option("examples")
            )
        if self.batch is not None:
            if self.batch < workers and not reads_tokens:  # transformers can split a single sequence
                raise ConfigurationError(
                    "{} leaves some of {} workers without a sample; use a larger batch",
                    Option("batch", self.batch),
                    workers,
                )
            return self.batch
        if self.micro_batch and not reads_tokens:
            return workers * self.micro_batch
        if self.task is not None:  # its data is limited
            return workers * DEFAULT_BATCH_PER_WORKER
        if not reads_tokens:
            return None
        tokens = self.length.total(workload.recipe.seq_len) if self.length else None
        return default_lm_batch_size(workload, workers * (self.micro_batch or 1), tokens)


def build_cluster(hardware: str | Cluster, workers: int) -> Cluster:
    """Return typical servers for `workers` GPUs of a type, or the given cluster."""
    return typical_cluster(hardware, workers) if isinstance(hardware, str) else hardware


def framework_layouts(framework: str, workload: Workload, emit: str | None) -> LayoutSearchSpace:
    """Return the parallel layouts to search: those that the export target `emit`, or else the framework, supports."""
    if emit is None:
        space = LAYOUTS_BY_FRAMEWORK.get(framework, LayoutSearchSpace())
    else:
        EMIT_TARGETS[emit].check_workload(emit, workload)
        space = EMIT_TARGETS[emit].layout_space(workload)
    recipe = workload.recipe
    if framework == "transformers" and (not recipe.trainer_can_shard or recipe.optimizer == "adamw8bit"):
        space = replace(space, shards_state=False)
    if framework in ("transformers", "deepspeed") and not recipe.trainer_can_checkpoint:
        space = replace(space, checkpoints=("none",))
    if recipe.is_contrastive:
        axes = tuple(axis for axis in space.axes if axis != "pp")
        space = replace(space, axes=axes, microbatches=False, per_layer_plans=False)
    return space


def _is_heterogeneous(cluster: Cluster, workers: int) -> bool:
    """Return whether the devices differ. Batches are then split by speed, which does not change the gradient."""
    try:
        return len(Placement(cluster, workers).representative_ranks) > 1
    except PlacementError:  # the planner reports this
        return False
