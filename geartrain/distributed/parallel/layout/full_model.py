"""Reassembles the unsplit model from the shards of all ranks, one tensor at a time."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.torch_compat import all_gather_single
from geartrain.distributed.parallel.layout.lazy_storage import WeightLoader, lazily_loaded_parameters
from geartrain.distributed.parallel.layout.mesh_groups import MeshProcessGroups
from geartrain.distributed.parallel.layout.model_analysis import ModelAnalysis, build_meta_model
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.core.context import Context
from geartrain.training.core.local_shards import local_tensor
from geartrain.training.task.definition import Task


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


def gather_full_state_tensors(analysis: ModelAnalysis, mesh: MeshProcessGroups) -> Iterator[tuple[str, Tensor]]:
    """Yield the name and unsharded value of each parameter and buffer. All ranks of the mesh must call this."""
    device = mesh.ctx.device
    for name, tensor in analysis.named_state_tensors():
        owner = analysis.stages_holding_tensor(name)[0]
        if owner == mesh.stage:
            full = gather_full_tensor(tensor, device)
        else:
            full = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
        if mesh.layout.pp > 1:
            dist.broadcast(full, group=mesh.group(("pp",)), group_src=owner)
        yield name, full


class FullModelGatherer:
    """Reassembles the unsharded model from the current shards of all ranks, in memory or on disk.

    Args:
        gather_tensors: A collective that yields the name and unsharded value of each parameter and buffer.
    """

    def __init__(self, ctx: Context, task: Task, gather_tensors: Callable[[], Iterator[tuple[str, Tensor]]]) -> None:
        self._ctx = ctx
        self._task = task
        self._gather_tensors = gather_tensors
        self._meta_model: nn.Module | None = None
        self._loaders: dict[str, WeightLoader] = {}
        self._files = ExitStack()

    @uncharged()
    def gather(self) -> nn.Module:
        """Gather all shards and return an unsharded copy of the model on every rank. All ranks must call this."""
        model = self._task.build_model(self._ctx.seed).to(self._ctx.device)
        tensors = dict((*model.named_parameters(), *model.named_buffers()))
        for name, full in self._gather_tensors():
            tensors[name].detach().copy_(full)
        return model

    @uncharged()
    def spill_to_disk(self) -> None:
        """Write the weights to a temporary file of rank 0, for `disk_backed_model`. All ranks must call this."""
        if self._ctx.rank != 0:  # only take part in the collectives
            for _ in self._gather_tensors():
                pass
            return
        if self._meta_model is None:
            self._meta_model = build_meta_model(self._task, self._ctx.seed, self._ctx.device).model
        self.close()
        file = self._files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        buffers = dict(self._meta_model.named_buffers())
        for name, full in self._gather_tensors():
            if name in buffers:
                buffers[name].copy_(full)
            else:
                self._loaders[name] = partial(_read_tensor, file, file.tell(), full.shape, full.dtype)
                file.write(_as_bytes(full.to("cpu", copy=True)))

    @contextmanager
    def disk_backed_model(self) -> Iterator[nn.Module]:
        """Yield an unsharded model that loads weights on demand from the file that `spill_to_disk` wrote.

        The model therefore need not fit in memory.
        """
        assert self._meta_model is not None, "the weights were spilled"
        with self._files, lazily_loaded_parameters(self._meta_model, self._loaders, self._ctx.device):
            yield self._meta_model

    def close(self) -> None:
        """Delete the temporary file that holds the gathered weights."""
        self._files.close()


def _as_bytes(tensor: Tensor) -> Any:
    return tensor.view(-1).view(torch.uint8).numpy()


def _read_tensor(file: Any, offset: int, shape: torch.Size, dtype: torch.dtype) -> Tensor:
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    file.seek(offset)
    file.readinto(_as_bytes(tensor))
    return tensor
