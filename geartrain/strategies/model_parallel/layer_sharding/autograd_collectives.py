"""Differentiable collectives over a model-parallel process group."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard

from geartrain.comm.collectives.native import all_gather, reduce_scatter

TensorMap = Callable[[Tensor], Tensor]


class ModelParallelGroup(ABC):
    """A model-parallel group of ranks. Its abstract collectives are blocking, return new tensors and ignore autograd.

    Attributes:
        shards: The replacement of each parameter that `shard_parameter` has sharded.
    """

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.shards = dict[Tensor, nn.Parameter]()

    @abstractmethod
    def all_reduce(self, tensor: Tensor) -> Tensor: ...

    @abstractmethod
    def all_gather(self, tensor: Tensor, dim: int) -> Tensor: ...

    @abstractmethod
    def reduce_scatter(self, tensor: Tensor, dim: int) -> Tensor: ...

    @abstractmethod
    def all_to_all(self, tensor: Tensor, send: list[int], receive: list[int]) -> Tensor:
        """Send `send[r]` rows to each rank `r`, and return the `receive[r]` rows from each, concatenated."""

    def local_chunk(self, tensor: Tensor, dim: int) -> Tensor:
        """Return a view of this rank's equal part of `tensor` along `dim`."""
        length, remainder = divmod(tensor.shape[dim], self.size)
        if remainder:
            raise ValueError(f"{self.size} ranks cannot evenly split dim {dim} of shape {tuple(tensor.shape)}")
        return tensor.narrow(dim, self.rank * length, length)

    def shard_parameter(self, module: nn.Module, name: str, dim: int, *, allow_uneven: bool = False) -> None:
        """Replace a parameter of `module` with this rank's shard. Tied parameters get the same shard."""
        full = module.get_parameter(name)
        if not allow_uneven:
            self.local_chunk(full, dim)  # raises unless the shards are equal
        if full not in self.shards:
            self.shards[full] = nn.Parameter(self._parameter_shard(full.detach(), dim), full.requires_grad)
        module.register_parameter(name, self.shards[full])

    def _parameter_shard(self, full: Tensor, dim: int) -> Tensor:
        return uneven_chunk(full, dim, self.size, self.rank)

    def all_reduce_in_backward(self, tensor: Tensor) -> Tensor:
        """Identity in forward, all-reduce in backward."""
        if not tensor.requires_grad:
            return tensor
        return with_custom_backward(tensor, _identity, self.all_reduce)

    def divide_gradient(self, tensor: Tensor) -> Tensor:
        """Identity that divides the gradient by the group size, for a gradient that will be summed over ranks."""
        if not tensor.requires_grad:
            return tensor
        return with_custom_backward(tensor, _identity, lambda grad: grad / self.size)

    def all_reduce_in_forward(self, tensor: Tensor) -> Tensor:
        """All-reduce in forward, identity in backward."""
        return with_custom_backward(tensor, self.all_reduce, _identity)

    def scatter_with_gather_backward(self, tensor: Tensor, dim: int) -> Tensor:
        """Keep this rank's chunk in forward, all-gather in backward."""
        return with_custom_backward(
            tensor, lambda full: self.local_chunk(full, dim).clone(), partial(self.all_gather, dim=dim)
        )

    def gather_with_scatter_backward(self, tensor: Tensor, dim: int) -> Tensor:
        """All-gather in forward, keep this rank's chunk in backward. For results that all ranks use identically."""
        return with_custom_backward(tensor, partial(self.all_gather, dim=dim), partial(self.local_chunk, dim=dim))

    def all_gather_with_reduce_scatter_backward(self, tensor: Tensor, dim: int) -> Tensor:
        """All-gather in forward, reduce-scatter in backward. For results that each rank uses differently."""
        return with_custom_backward(tensor, partial(self.all_gather, dim=dim), partial(self.reduce_scatter, dim=dim))

    def differentiable_reduce_scatter(self, tensor: Tensor, dim: int) -> Tensor:
        """Reduce-scatter in forward, all-gather in backward."""
        return with_custom_backward(tensor, partial(self.reduce_scatter, dim=dim), partial(self.all_gather, dim=dim))

    def differentiable_all_to_all(self, tensor: Tensor, send: list[int], receive: list[int]) -> Tensor:
        """All-to-all in forward, the reverse all-to-all in backward."""
        return with_custom_backward(
            tensor, lambda rows: self.all_to_all(rows, send, receive), lambda grad: self.all_to_all(grad, receive, send)
        )


class MeshModelParallelGroup(ModelParallelGroup):
    """The ranks of a one-dimensional device mesh. Parameter shards are DTensors on that mesh."""

    def __init__(self, mesh: DeviceMesh) -> None:
        super().__init__(mesh.get_local_rank(), mesh.size())
        self._mesh = mesh
        self._group = mesh.get_group()

    def all_reduce(self, tensor: Tensor) -> Tensor:
        total = tensor.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total, group=self._group)
        return total

    def all_gather(self, tensor: Tensor, dim: int) -> Tensor:
        gathered = tensor.new_empty(self.size * len(tensor), *tensor.shape[1:])
        all_gather(gathered, tensor.contiguous(), self._group)
        # The collective concatenates along dim 0.
        if dim % tensor.dim() == 0:
            return gathered
        return torch.cat(gathered.chunk(self.size), dim)

    def reduce_scatter(self, tensor: Tensor, dim: int) -> Tensor:
        total = tensor.new_empty(self.local_chunk(tensor, dim).shape)
        chunks = torch.cat(tensor.chunk(self.size, dim))  # the collective splits along dim 0
        reduce_scatter(total, chunks.contiguous(), self._group)
        return total

    def all_to_all(self, tensor: Tensor, send: list[int], receive: list[int]) -> Tensor:
        received = tensor.new_empty(sum(receive), *tensor.shape[1:])
        dist.all_to_all_single(received, tensor.contiguous(), receive, send, group=self._group)
        return received

    def _parameter_shard(self, full: Tensor, dim: int) -> Tensor:
        shard = uneven_chunk(full, dim, self.size, self.rank).clone(memory_format=torch.contiguous_format)
        return DTensor.from_local(shard, self._mesh, (Shard(dim),), shape=full.shape, stride=full.contiguous().stride())


def uneven_chunk(full: Tensor, dim: int, num_chunks: int, index: int) -> Tensor:
    """Return one chunk of `full` as DTensor's `Shard(dim)` splits it: the last chunks may be shorter or empty."""
    chunks = full.chunk(num_chunks, dim)
    if index >= len(chunks):  # `chunk` leaves out empty chunks
        return full.narrow(dim, 0, 0)
    return chunks[index]


def with_custom_backward(tensor: Tensor, forward: TensorMap, backward: TensorMap) -> Tensor:
    """Return `forward(tensor)`, with `backward` mapping its gradient to that of `tensor`."""
    result: Tensor = _CustomBackwardFunction.apply(tensor, forward, backward)  # type: ignore[no-untyped-call]
    return result


class _CustomBackwardFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Tensor, forward: TensorMap, backward: TensorMap) -> Tensor:
        ctx.backward_map = backward
        return forward(tensor)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        return ctx.backward_map(gradient), None, None


def _identity(tensor: Tensor) -> Tensor:
    return tensor
