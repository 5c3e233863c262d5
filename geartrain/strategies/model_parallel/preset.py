"""`ParallelPreset`, the base class of strategies that are short forms of `Parallel`."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from typing import TYPE_CHECKING, Any

from geartrain.core.job_shape import JobShape
from geartrain.core.options.fields import AccumulationOptions, Count, option_types
from geartrain.core.strategy import Roles
from geartrain.strategies.model_parallel.parallel import LayoutStrategy, Parallel
from geartrain.strategies.options import PrefetchOptions

if TYPE_CHECKING:
    from geartrain.core.context import Context
    from geartrain.core.task.definition import Task
    from geartrain.core.worker import Service, Worker

_SINGLE_WORKER_OPTIONS = (
    "num_microbatches",
    "activation_checkpoint",
    "cpu_offload",
    "activation_offload",
    "nvme_path",
    "delayed_update",
    "prefetch",
    "reshard_after_forward",
    "param_dtype",
    "framework",
)


@dataclass(frozen=True, kw_only=True)
class ParallelPreset(LayoutStrategy):
    """Base class for shorthands, such as FSDP, that expand to a `Parallel` strategy with the same-named options."""

    @cached_property
    def _expansions(self) -> dict[int, Parallel]:
        """The results of `parallel` by number of workers, since `data_shard` asks for them for every rank."""
        return {}

    @abstractmethod
    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        """Return the options of `Parallel` that this preset fixes or derives from its own."""

    def parallel(self, num_workers: int) -> Parallel:
        """Return the general `Parallel` strategy that this preset is a shorthand for.

        With one worker, the sharding options are dropped, so that the run can serve as a baseline for scaling.
        """
        expansions = self._expansions
        if num_workers not in expansions:
            expansions[num_workers] = self._expand(num_workers)
        return expansions[num_workers]

    def parallel_on_nodes(self, nodes: Sequence[int]) -> Parallel:
        """Return `parallel` for workers with these node indices."""
        return self.parallel(len(nodes))

    def _expand(self, num_workers: int) -> Parallel:
        own_options = option_types(type(self))
        options = {}
        for field in fields(Parallel):
            if field.name in own_options:
                options[field.name] = getattr(self, field.name)
        options.update(self.parallel_options(num_workers))
        if num_workers == 1:
            offloads_only_optimizer = options.get("cpu_offload") and options.get("param_shard") == "off"
            options = {key: value for key, value in options.items() if key in _SINGLE_WORKER_OPTIONS}
            if offloads_only_optimizer:  # DeepSpeed's stages differ even on one worker
                options["param_shard"] = "off"
        return Parallel(**options)

    def roles(self, num_workers: int) -> Roles:
        return self.parallel(num_workers).roles(num_workers)

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return self.parallel(num_workers).data_shard(rank, num_workers)

    def may_use_microbatches(self, num_workers: int) -> bool:
        return self.parallel(num_workers).may_use_microbatches(num_workers)

    def resolve_options(self, job: JobShape) -> ParallelPreset:
        self.parallel(job.num_workers).resolve_options(job)  # validates
        return self

    def check_task(self, task: Task, num_workers: int) -> None:
        self.parallel(num_workers).check_task(task, num_workers)

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        return self.parallel_on_nodes(ctx.nodes[: ctx.num_workers]).bind(ctx, task)


@dataclass(frozen=True, kw_only=True)
class ShardedPreset(PrefetchOptions, AccumulationOptions, ParallelPreset):
    """Base class of FSDP and ZeRO, which shard training state over the data-parallel workers.

    Args:
        dp_shard: number of workers that share one copy of the sharded state; 0: all. Fewer is hybrid sharding:
            all-gathers stay among adjacent ranks, such as a node, and gradient shards are all-reduced across replicas.
        tp: tensor-parallel degree, as in `tensor_parallel`. Each of its shards is sharded further.
    """

    dp_shard: int = 0
    tp: Count = 1
