"""All-reduces the gradients and the loss of a pipeline stage over its data-parallel replicas."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.collectives.p2p import wait_all
from geartrain.comm.exchange.transfers import start_all_reduce
from geartrain.common.errors import RunError
from geartrain.core.context import Context
from geartrain.core.gradients.bucket_plan import assign_buckets
from geartrain.core.gradients.buckets import clear_unused_gradients
from geartrain.core.task.loss import BatchLoss


@dataclass(frozen=True)
class LossSums:
    """Loss statistics that can be added over micro-batches and ranks. They are sent along with the gradients.

    Attributes:
        values: The sums of `weight * mean loss`, of `weight` and of `items`; see `BatchLoss`. None stands for zeros.
            On a GPU they are a tensor, because reading them would stall the pipeline. Elsewhere they are an array.
    """

    values: Any = None

    @classmethod
    def from_loss(cls, loss: BatchLoss) -> LossSums:
        if loss.mean.is_meta:  # a timing-only simulation
            return cls()
        weight = float(loss.weight)
        items = float(loss.items or 0.0)
        if not loss.mean.is_cuda:
            return cls(np.array([loss.mean.item() * weight, weight, items]))
        on_host = torch.tensor([weight, weight, items], dtype=torch.float64).pin_memory()
        values = on_host.to(loss.mean.device, non_blocking=True)
        values[0].mul_(loss.mean.detach())
        return cls(values)

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> LossSums:
        if tensor.is_meta:
            return cls()
        if tensor.is_cuda:
            return cls(tensor.clone())  # a view would keep the whole message allocated
        return cls(np.array(tensor.tolist()))

    def to_tensor(self, device: torch.device, dtype: torch.dtype = torch.float64) -> Tensor:
        if isinstance(self.values, Tensor):
            return self.values.to(dtype)
        if self.values is None and device.type == "cuda":
            return torch.zeros(3, dtype=dtype, device=device)  # a copy from the host would wait for the GPU
        return torch.tensor(self.read(), dtype=dtype, device=device)

    def read(self) -> list[float]:
        """Return the three sums, waiting for the GPU. That of the items is 0 if the task does not count any."""
        return [0.0] * 3 if self.values is None else list(self.values.tolist())

    def __add__(self, other: LossSums) -> LossSums:
        if self.values is None:
            return other
        if other.values is None:
            return self
        return LossSums(self.values + other.values)

    def __mul__(self, factor: float) -> LossSums:
        if self.values is None or factor == 1:
            return self
        return LossSums(self.values * factor)

    def gradient_divisor(self, batch_fraction: float) -> float | Tensor:
        """Return the number that turns gradients summed over `batch_fraction` of the global batch into their mean."""
        # Without items the two are equal, but the fraction is free of rounding errors.
        if isinstance(self.values, Tensor):
            return torch.where(self.values[2] > 0, self.values[1], batch_fraction)
        _, weight, items = self.read()
        return weight if items else batch_fraction


class ReplicatedParameters:
    """Parameters of which each of `ranks` holds a copy. All workers must create this in the same order.

    Args:
        bucket_size: Bytes at which a bucket of gradients is closed. None gives one bucket for each dtype.
    """

    def __init__(
        self, ctx: Context, parameters: Sequence[nn.Parameter], ranks: Sequence[int], bucket_size: int | None = None
    ) -> None:
        self.parameters = parameters
        self.ranks = ranks
        self._device = ctx.device
        self._group = ctx.group(ranks) if len(ranks) > 1 else None

        dtypes = [parameter.dtype for parameter in parameters]
        self._buckets = []
        for indices in assign_buckets([parameter.nbytes for parameter in parameters], dtypes, bucket_size):
            self._buckets.append([parameters[index] for index in sorted(indices)])
        # The loss sums ride along with the last bucket of their dtype. Sixteen bits would be too coarse for them.
        self._sums_dtype = torch.float64 if torch.float64 in dtypes else torch.float32
        self._last_bucket: list[nn.Parameter] = []
        for index in reversed(range(len(self._buckets))):
            if self._buckets[index][0].dtype == self._sums_dtype:
                self._last_bucket = self._buckets.pop(index)
                break

        self._works: list[dist.Work] = []  # one for each bucket that has started in this step
        self._reduced: dict[nn.Parameter, Tensor] = {}
        self._unused: list[nn.Parameter] = []

    @contextmanager
    def reduce_during_backward(self) -> Iterator[None]:
        """Start each bucket as soon as its gradients are ready. Enclose only the step's last backward pass."""
        ready: set[nn.Parameter] = set()

        def on_grad_ready(parameter: nn.Parameter) -> None:
            if parameter in self._reduced:
                raise RunError(
                    "a parameter got a second gradient in one backward pass, after its all-reduce had begun.\n"
                    "  checkpoint shared layers with use_reentrant=False"
                )
            ready.add(parameter)
            # Buckets start in order, so that they match even if the replicas leave different parameters unused.
            for bucket in self._buckets[len(self._works) :]:
                if not ready.issuperset(bucket):
                    break
                self._start_bucket(bucket)

        with ExitStack() as hooks:
            if self._group is not None:
                for bucket in self._buckets:
                    for parameter in bucket:
                        hooks.enter_context(parameter.register_post_accumulate_grad_hook(on_grad_ready))
            yield

    def all_reduce_gradients(self, sums: LossSums) -> LossSums:
        """Finish summing the gradients in place, and return the sum of `sums` over the ranks."""
        if self._group is None:
            return sums
        for bucket in self._buckets[len(self._works) :]:
            self._start_bucket(bucket)
        *_, reduced_sums = self._start_bucket(self._last_bucket, sums.to_tensor(self._device, self._sums_dtype))
        wait_all(self._works)
        for parameter, gradient in self._reduced.items():
            parameter.grad = gradient
        clear_unused_gradients(self._unused)
        self._works.clear()
        self._reduced.clear()
        self._unused.clear()
        return LossSums.from_tensor(reduced_sums)

    @torch.no_grad()
    def _start_bucket(self, parameters: Sequence[nn.Parameter], *extras: Tensor) -> Sequence[Tensor]:
        """Start to all-reduce the gradients and `extras` as one tensor, and return the views of their sums."""
        assert self._group is not None, "the parameters have replicas"
        parts = [*map(_flatten_gradient, parameters), *extras]
        flat = torch.cat(parts)
        views = torch.split(flat, [len(part) for part in parts])
        for parameter, view in zip(parameters, views, strict=False):
            if parameter.grad is None:
                self._unused.append(parameter)
            parameter.grad = None  # frees it, so that only one bucket at a time exists twice
            self._reduced[parameter] = view.view(parameter.shape)
        self._works.append(start_all_reduce(flat, self._group, dist.ReduceOp.SUM))
        return views


def _flatten_gradient(parameter: Tensor) -> Tensor:
    """Return the flattened gradient, or -0.0 if it is None, so that a sum of -0.0 shows that no rank had one."""
    if parameter.grad is None:
        return torch.full_like(parameter, -0.0).reshape(-1)
    return parameter.grad.to_dense().reshape(-1)
