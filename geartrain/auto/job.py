"""`AutoJob`, the input of `auto`, and what its task allows."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from torch import nn

from geartrain.auto.limits import can_look_ahead
from geartrain.common.compute_accounting import untimed
from geartrain.core.framework import FrameworkSpec
from geartrain.core.task.batch import Batches
from geartrain.core.task.definition import Task, data_sources, has_clients
from geartrain.core.task.dry_run import has_batch_norm, is_builtin
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.task.splitting import can_accumulate, has_coupled_loss, may_communicate
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.workload.spec import Workload

_MAX_PARAMETERS_TO_BUILD = 200_000_000  # every process builds the model, to inspect its loss


def has_stream_per_process(task: Task) -> bool:
    """Return whether the launch has found that the training stream differs between its processes."""
    source = data_sources(task).get("train_data")
    return source is not None and source.is_shard


def has_local_data(task: Task) -> bool:
    """Return whether some samples of `task` can be read by only one worker.

    A stream that shards itself by rank is not local: any worker can open any shard.
    """
    return has_clients(task) or task.local_data or has_stream_per_process(task)


@dataclass(frozen=True, kw_only=True)
class AutoJob:
    """What a strategy is chosen for.

    Attributes:
        workload, batch, compute_model, framework: See `RunSpec`.
        placement: All available workers. `auto` chooses their shares unless the cluster sets `batch_split`.
        task: None in a prediction and in a user's loop.
        steps: The length of the run, or None if it is not known.
        is_real: Whether the run takes real time. A simulated one stands for a longer run.
        exact: Whether the weights must be those of `ddp`.
        has_fixed_layout: Whether each worker keeps its whole model and its micro-batches, as in a user's loop.
        keeps_all_nodes: Whether every worker must train.
        allows_look_ahead: False if a job without a `task` has its own data on each node, or a loop that rules it out.
        allows_splitting: Whether the model may be sharded or pipelined.
        allows_methods: Whether the strategies of `auto/methods.py` may be chosen.
        disk_by_rank: The disk of each worker, if they share no folder. No tensor can be sharded across disks.
    """

    workload: Workload
    placement: Placement
    batch: int
    compute_model: ComputeModel
    framework: FrameworkSpec | None = None
    task: Task | None = None
    steps: int | None = None
    is_real: bool = False
    exact: bool = False
    has_fixed_layout: bool = False
    keeps_all_nodes: bool = False
    allows_look_ahead: bool = True
    allows_splitting: bool = True
    allows_methods: bool = True
    disk_by_rank: tuple[int, ...] = ()

    @property
    def all_ranks(self) -> tuple[int, ...]:
        return tuple(range(self.placement.num_workers))

    @property
    def needs_replica_per_node(self) -> bool:
        """Whether the cluster describes an elastic job."""
        return self.placement.cluster.server_link is not None

    @property
    def has_clients(self) -> bool:
        return self.task is not None and has_clients(self.task)

    @property
    def can_split_model(self) -> bool:
        """Whether sharding and pipelines are candidates."""
        return self.can_split_weights and not self.workload.sparse_gradient_modules

    @property
    def can_split_weights(self) -> bool:
        """Whether workers may hold different parts of the model, given a strategy that handles its gradients."""
        if self.has_fixed_layout or not self.allows_splitting or self.workload.recipe.tuning == "qlora":
            return False
        return self.task is None or not self.task.quantized

    @property
    def can_use_methods(self) -> bool:
        """Whether the job's workers stay the same, and its layout is free."""
        if not self.allows_methods or self.has_fixed_layout or self.needs_replica_per_node:
            return False
        return not self.has_clients and not self.placement.cluster.events

    @cached_property
    def is_traced(self) -> bool:
        """Whether the workload describes the model's operators, and not just its parameters."""
        return any(layer.forward_kernels for layer in self.workload.layers)

    @cached_property
    def depends_on_batch_split(self) -> bool:
        """Whether the gradient changes if the samples are grouped differently, as with batch norm."""
        if self.task is not None:
            return self._has_local_batch_statistics or self._has_coupled_loss
        for layer in self.workload.layers:
            if any("batch_norm" in kernel.op for kernel in layer.forward_kernels):
                return True
        return self._has_coupled_loss

    @cached_property
    def can_look_ahead(self) -> bool:
        """Whether the nodes share one dataset, and the task allows provisional weights."""
        # Gradients in flight belong to workers that an event may remove.
        if not self.allows_look_ahead or self.has_data_per_worker or self.placement.cluster.events:
            return False
        return self.task is None or can_look_ahead(self._meta_model, self.task)

    @cached_property
    def can_use_microbatches(self) -> bool:
        """Whether micro-batches leave the gradient unchanged."""
        if self._has_batch_norm or self._has_coupled_loss:
            return False
        return self.task is None or can_accumulate(self.task)

    @cached_property
    def reason_to_keep_all_nodes(self) -> str | None:
        """Why no worker may be left out, or None if some may."""
        if self.keeps_all_nodes:
            return "the workers of this run are fixed"
        if self.placement.cluster.events:
            return "the cluster's events may affect any node"
        if self.task is not None and has_local_data(self.task):
            return "each node has its own data"
        if self.exact and (self._has_local_batch_statistics or self._has_coupled_loss):
            return "the result depends on how the batch is split"
        return None

    def accepts_unequal_shares(self, smallest_share: int) -> bool:
        """Return whether workers may get different numbers of samples, of which this is the smallest."""
        if self.task is None:
            return True
        if self.has_clients:  # a share would also change a client's weight
            return False
        if has_stream_per_process(self.task):  # a larger share would read its samples twice
            return False
        default = Batches.set_local_batch_sizes
        if getattr(type(self._batches), "set_local_batch_sizes", default) is default:
            return False
        if self._has_local_batch_statistics:  # they depend on the shares, and a single sample has none
            return not self.exact and smallest_share > 1
        return True

    @cached_property
    def has_data_per_worker(self) -> bool:
        """Whether each worker has a fixed part of the data, which may be non-IID."""
        if self.task is None:
            return False
        if has_local_data(self.task):
            return True
        source = data_sources(self.task).get("train_data")
        if source is None or not source.is_stream:
            return False
        return isinstance(self._batches, ShardedBatches) and self._batches.is_sharded_stream

    @property
    def _is_small_model(self) -> bool:
        return sum(parameter.numel() for parameter in self._meta_model.parameters()) <= _MAX_PARAMETERS_TO_BUILD

    @cached_property
    def _batches(self) -> Batches:
        assert self.task is not None
        return self.task.batches(0, self.placement.num_workers, self.batch, 0)

    @cached_property
    def _meta_model(self) -> nn.Module:
        assert self.task is not None
        return build_meta_model(self.task)

    @property
    def _has_batch_norm(self) -> bool:
        return self.task is not None and has_batch_norm(self._meta_model)

    @property
    def _has_local_batch_statistics(self) -> bool:
        return self.task is not None and self._has_batch_norm and not self.task.sync_batch_norm

    @cached_property
    def _has_coupled_loss(self) -> bool:
        if self.task is None:
            return self.workload.recipe.is_contrastive
        if self.task.coupled_loss is not None:
            return self.task.coupled_loss
        if is_builtin(self.task) or not self._is_small_model:
            return self.workload.recipe.is_contrastive
        with untimed():
            model = self.task.build_model(0)
            return has_coupled_loss(self.task, model) or may_communicate(self.task, model)
