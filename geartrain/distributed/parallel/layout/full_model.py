"""Reassembles the unsplit model from the shards of all ranks, one tensor at a time, and evaluates it that way.

For an evaluation the weights stay sharded. Each rank runs the unsplit model on its share of the batches, and a weight
is gathered just before an operator needs it, and freed soon after. A gather needs all ranks, but they may want
different weights at different times: one has a batch fewer, or a metric generates text of another length. So the ranks
proceed in rounds. Each names the weight that it needs, or none, and all gather all of those. This works for any layout,
and for any code in the task's metrics.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.torch_compat import all_gather_single
from geartrain.distributed.parallel.layout.lazy_storage import MIN_PAGED_BYTES, WeightLoader, lazily_loaded_parameters
from geartrain.distributed.parallel.layout.mesh_groups import MeshProcessGroups
from geartrain.distributed.parallel.layout.model_analysis import ModelAnalysis, build_meta_model
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.core.context import Context
from geartrain.training.core.local_shards import local_tensor
from geartrain.training.task.definition import (
    BatchMetrics,
    Task,
    average_batch_metrics,
    evaluate_batches,
    evaluates_by_batches,
)
from geartrain.training.task.evaluation import isolated_evaluation

_NO_REQUEST = -1


def gather_full_tensor(tensor: Any, device: torch.device) -> Tensor:
    """Return the unsharded value of a parameter. All ranks of its mesh must call this."""
    value = local_tensor(tensor).to(device)
    placements = list(getattr(tensor, "placements", []))
    for mesh_dim, placement in enumerate(placements):
        group = tensor.device_mesh.get_group(mesh_dim)
        dim = placement.dim
        # FSDP, the first mesh dimension, shards what tensor parallelism left. Only its shards can be uneven.
        is_nested = mesh_dim + 1 < len(placements) and placements[-1].dim == dim
        length = tensor.shape[dim]
        if is_nested:
            length //= tensor.device_mesh.size(1)
        # An all-gather concatenates along dim 0, and needs equal sizes on all ranks.
        shard = value.movedim(dim, 0)
        padded = shard.new_zeros(math.ceil(length / group.size()), *shard.shape[1:])
        padded[: len(shard)] = shard
        gathered = padded.new_empty(len(padded) * group.size(), *padded.shape[1:])
        all_gather_single(gathered, padded, group=group)
        value = gathered[:length].movedim(0, dim)
    return value.contiguous()


def gather_from_mesh(analysis: ModelAnalysis, mesh: MeshProcessGroups, name: str, tensor: Tensor) -> Tensor:
    """Return the unsharded value of a parameter or buffer of any stage. All ranks of the mesh must call this."""
    device = mesh.ctx.device
    owner = analysis.stages_holding_tensor(name)[0]
    if owner == mesh.stage:
        full = gather_full_tensor(tensor, device)
    else:
        full = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
    if mesh.layout.pp > 1:
        dist.broadcast(full, group=mesh.group(("pp",)), group_src=owner)
    return full


class FullModelGatherer:
    """Reassembles the unsharded model from the current shards of all ranks.

    Args:
        list_tensors: Returns this rank's parameters and buffers with their names, in the same order on all ranks.
        gather_tensor: A collective that returns the unsharded value of one of those.
        group: The ranks that hold the same weights between them. All of them must make the same calls.
    """

    def __init__(
        self,
        ctx: Context,
        task: Task,
        list_tensors: Callable[[], Sequence[tuple[str, Tensor]]],
        gather_tensor: Callable[[str, Tensor], Tensor],
        group: dist.ProcessGroup,
    ) -> None:
        self._ctx = ctx
        self._task = task
        self._list_tensors = list_tensors
        self._gather_tensor = gather_tensor
        self._group = group
        self._meta_model: nn.Module | None = None
        self._tensors: list[tuple[str, Tensor]] = []
        self._resident: dict[str, Tensor] = {}  # buffers and small parameters, during an evaluation

    @uncharged()
    def gather(self) -> nn.Module:
        """Gather all shards and return an unsharded copy of the model on every rank. All ranks must call this."""
        model = self._task.build_model(self._ctx.seed).to(self._ctx.device)
        tensors = dict((*model.named_parameters(), *model.named_buffers()))
        for name, tensor in self._list_tensors():
            tensors[name].detach().copy_(self._gather_tensor(name, tensor))
        return model

    @uncharged()
    def evaluate(self, averages: Mapping[str, Tensor], *, serves_rank_zero: bool) -> dict[str, float] | None:
        """Return the task's metrics, or None if the task has its own `evaluate`. All ranks must call this.

        Args:
            averages: Shards to use in place of the model's own, by name.
            serves_rank_zero: Whether rank 0 is in the group. It must enter `model_on_rank_zero` next, and the other
                ranks return only once it has left.
        """
        if self._ctx.uses_meta_tensors:
            return None
        self._tensors = []
        for name, tensor in self._list_tensors():
            if name in averages:
                average = averages[name].to(tensor.dtype)
                tensor = nn.Parameter(average) if isinstance(tensor, nn.Parameter) else average
            self._tensors.append((name, tensor))
        self._gather_resident_tensors()
        metrics = None
        if evaluates_by_batches(self._task):
            with self._model_on_demand() as model, isolated_evaluation(model):
                own_batches = evaluate_batches(self._task, model, self._group.rank(), self._group.size())
            metrics = average_batch_metrics(self._gather_batch_metrics(own_batches))
        if self._ctx.rank != 0:
            self._resident = {}
            if serves_rank_zero:
                self._serve_until_all_are_done()
        return metrics

    @contextmanager
    def model_on_rank_zero(self) -> Iterator[nn.Module]:
        """Yield an unsharded model whose weights are gathered as it uses them. Call after `evaluate`."""
        with self._model_on_demand() as model:
            yield model
        self._resident = {}

    def _gather_resident_tensors(self) -> None:
        for name, tensor in self._tensors:
            if not isinstance(tensor, nn.Parameter):
                # Ranks may differ in their buffers, such as those of batch norm. The saved model has rank 0's.
                buffer = self._gather_tensor(name, tensor).clone()
                if self._group.size() > 1:
                    dist.broadcast(buffer, group=self._group, group_src=0)
                self._resident[name] = buffer
            elif tensor.numel() * tensor.element_size() < MIN_PAGED_BYTES:
                self._resident[name] = self._gather_tensor(name, tensor)

    @contextmanager
    def _model_on_demand(self) -> Iterator[nn.Module]:
        ctx = self._ctx
        if self._meta_model is None:
            self._meta_model = build_meta_model(self._task, ctx.seed, ctx.device).model
        for name, buffer in self._meta_model.named_buffers():
            if name in self._resident:
                buffer.copy_(self._resident[name])
        loaders: dict[str, WeightLoader] = {}
        for index, (name, _) in enumerate(self._tensors):
            loaders[name] = partial(self._load, index)
        with lazily_loaded_parameters(self._meta_model, loaders, ctx.device, cache=False):
            yield self._meta_model
        self._serve_until_all_are_done()

    def _load(self, index: int) -> Tensor:
        name, _ = self._tensors[index]
        if name in self._resident:
            return self._resident[name]
        return self._gather_requested(self._exchange_requests(index), index)

    def _serve_until_all_are_done(self) -> None:
        while requests := self._exchange_requests(_NO_REQUEST):
            for index in requests:
                self._gather_tensor(*self._tensors[index])

    def _exchange_requests(self, index: int) -> list[int]:
        """Return the positions of the tensors that any rank needs in this round."""
        requests = self._all_gather(torch.tensor([index], device=self._ctx.device))
        return sorted(set(requests.tolist()) - {_NO_REQUEST})

    def _gather_requested(self, requests: Sequence[int], own_request: int) -> Tensor:
        for index in requests:
            full = self._gather_tensor(*self._tensors[index])
            if index == own_request:
                result = full
        return result

    def _gather_batch_metrics(self, own_batches: Sequence[BatchMetrics]) -> list[BatchMetrics]:
        """Return the metrics of all ranks in the order of the batches, so that they sum up as in one process."""
        device = self._ctx.device
        text = json.dumps(own_batches).encode()
        length = max(self._all_gather(torch.tensor([len(text)], device=device)).tolist())
        gathered = self._all_gather(torch.tensor(list(text.ljust(length)), dtype=torch.uint8, device=device))
        by_rank = [json.loads(bytes(row)) for row in gathered.view(-1, length).tolist()]
        num_batches = sum(len(batches) for batches in by_rank)
        return [by_rank[index % len(by_rank)][index // len(by_rank)] for index in range(num_batches)]

    def _all_gather(self, tensor: Tensor) -> Tensor:
        if self._group.size() == 1:
            return tensor
        gathered = tensor.new_empty(len(tensor) * self._group.size())
        all_gather_single(gathered, tensor, group=self._group)
        return gathered
