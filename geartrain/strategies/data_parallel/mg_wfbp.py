"""MG-WFBP: gradients are all-reduced during backward, in groups that are merged by what a message costs to start."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.distributed.exchange.cost import groups_cost
from geartrain.distributed.exchange.fusion import merged_groups
from geartrain.distributed.exchange.grad_reduce import GroupSum
from geartrain.distributed.exchange.pipeline import BucketCost
from geartrain.perf.comm.on_topology import native_collective
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import (
    Attachment,
    BucketExchange,
    Context,
    Equivalence,
    GradientAttachment,
    Loop,
    Needs,
    Strategy,
    exchanged,
)
from geartrain.training.core.buckets import Layout, bucket_layouts, trainable

MEASURED = 2
"""So many first steps are measured."""

_PROBES = 5


@dataclass(frozen=True, kw_only=True)
class MGWFBP(Strategy):
    """Merged-gradient wait-free backpropagation.

        measured:  r_k when the gradient of tensor k is there;  a + b n for a message of n bytes
        merge:     tensor k+1 joins the group of k if it is ready before that group would have gone, and either the wire
                   is busy until then or waiting takes less than a          (`geartrain.distributed.exchange.fusion`)
        then:      each group is all-reduced when its last member is ready, one after another

    The first step sends everything in one message after backward, and then measures messages. After the second one,
    which is warm, gradients are merged anew by the times that it took. What was measured is averaged over the workers,
    so that all of them merge alike.

    Differs from the paper: tensors under 8192 elements are not merged in any case; a and b are measured in the run
    instead of taken from a table.

    Costs, per worker and step, for M bytes of gradients on W workers by a ring: 2 M (W - 1)/W bytes in 2 (W - 1)
    messages per group. Once: two all-reduces of 8 bytes per tensor, and twelve to measure what a message costs.

        T = max(t_f + t_b, end of the last group) + t_u

    Use it if messages have a high latency and the model has many layers: it merges small messages where that saves
    time. On a busy machine, the two measured steps may mislead it; `synchronous` with a bucket size that you choose
    needs no measurement.

    Example:
        >>> str(MGWFBP())
        'mg_wfbp'
    """

    name = "mg_wfbp"
    paper = papers.MG_WFBP
    needs = Needs(attachable=True, timed=True)
    on_resize = "equal"

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        if ctx.num_workers == 1:
            return exchanged(ctx, loop, lambda layouts: BucketExchange(), bucket_size=None, overlap=False)
        return _Merging(ctx, loop)

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (Equivalence(MGWFBP(), "equals", Synchronous()),)

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        compute = cost_terms.slowest(workload, place, batch, model)
        if place.num_workers == 1:
            memory = cost_terms.worker_memory(workload, compute.samples, gradients="moved")
            return Cost(compute=compute.gradient + compute.update, sent=(Traffic(),), memory=memory)
        size = workload.element_size

        def one(shapes: tuple[torch.Size, ...], dtype: torch.dtype) -> BucketCost:
            nbytes = sum(shape.numel() for shape in shapes) * size
            seconds, sent = native_collective(place, "all_reduce", nbytes, size)
            return BucketCost(encode=0.0, wire=seconds, decode=0.0, sent=sent)

        order = [k for k in reversed(range(len(workload.parameters))) if workload.parameters[k].numel]
        nbytes = [workload.parameters[k].numel * size for k in order]
        ready = _ascending(cost_terms.ready_times(compute, workload, [[k] for k in order]))
        least, most = (native_collective(place, "all_reduce", n, size)[0] for n in (size, sum(nbytes)))
        alpha, beta = _line(least, most, nbytes)
        groups = [[order[j] for j in group] for group in merged_groups(ready, nbytes, alpha, beta)]
        return replace(
            groups_cost(workload, place, compute, groups, True, one), memory=_memory(workload, compute.samples)
        )


def _memory(workload: Workload, samples: int) -> dict[str, int]:
    """Of the first step, which has no optimizer's state yet and no groups, or of a later one.

    After the first one the cost of messages is measured, with one as large as the model.
    """
    first = cost_terms.worker_memory(workload, samples, optimizer=0.0, gradients="moved")
    later = cost_terms.worker_memory(workload, samples, afterwards=workload.gradient_bytes)
    return max(first, later, key=lambda kinds: sum(kinds.values()))


def _line(least: float, most: float, nbytes: Sequence[int]) -> tuple[float, float]:
    """Start-up cost and seconds per byte from the times of the smallest message and of all together."""
    return least, max(0.0, most - least) / sum(nbytes)


def _ascending(moments: Sequence[float]) -> list[float]:
    """A tensor cannot go before those that stand before it."""
    return list(accumulate(moments, max))


class _Measurement:
    """When gradients arrive, what messages cost, and the groups that follow from both."""

    def __init__(self, ctx: Context, parameters: Sequence[nn.Parameter]) -> None:
        self._ctx = ctx
        self._order = [parameter for parameter in reversed(parameters) if parameter.numel()]
        self._empty = [parameter for parameter in parameters if not parameter.numel()]
        self._arrived: dict[nn.Parameter, float] = {}
        self.costs: tuple[float, float] | None = None  # of the smallest message and of all tensors in one

    def begin(self) -> None:
        self._arrived.clear()

    def arrived(self, parameter: nn.Parameter) -> None:
        self._arrived[parameter] = self._ctx.clock.now()

    def layouts(self) -> list[Layout]:
        """The groups, the same on all workers."""
        latest = max(self._arrived.values(), default=0.0)
        moments = [self._arrived.get(parameter, latest) for parameter in self._order]
        nbytes = [parameter.nbytes for parameter in self._order]
        costs = self.costs or self._message_costs(sum(nbytes))
        numbers = [*costs, *(moment - min(moments) for moment in moments)]
        device = "cpu" if self._ctx.meta else self._ctx.device  # times are numbers also where tensors have none
        agreed = torch.tensor(numbers, dtype=torch.float64, device=device)
        dist.all_reduce(agreed, group=self._ctx.workers)
        least, most, *ready = [total / self._ctx.num_workers for total in agreed.tolist()]
        self.costs = (least, most)
        groups = merged_groups(_ascending(ready), nbytes, *_line(least, most, nbytes))
        found = [part for group in groups for part in _by_kind([self._order[k] for k in group])]
        return [*found, *(Layout((parameter,), (0, 0)) for parameter in self._empty)]

    def _message_costs(self, nbytes: int) -> tuple[float, float]:
        like = max(self._order, key=lambda parameter: parameter.nbytes)
        whole = torch.zeros(nbytes // like.element_size(), dtype=like.dtype, device=like.device)
        return self._seconds(whole[:1]), self._seconds(whole)

    def _seconds(self, tensor: Tensor) -> float:
        """The least time of some all-reduces; the one before brings the workers together."""
        times = []
        for _ in range(_PROBES + 1):
            before = self._ctx.clock.now()
            dist.all_reduce(tensor, group=self._ctx.workers)
            times.append(self._ctx.clock.now() - before)
        return min(times[1:])


def _by_kind(parameters: Sequence[nn.Parameter]) -> list[Layout]:
    """Layouts of parameters in order, each of one type and device."""
    kinds: dict[tuple[torch.dtype, torch.device], list[nn.Parameter]] = {}
    for parameter in parameters:
        kinds.setdefault((parameter.dtype, parameter.device), []).append(parameter)
    return [Layout(tuple(kind), (0, sum(p.numel() for p in kind))) for kind in kinds.values()]


class _Sums(GroupSum):
    def start(self, flat: Tensor) -> None:
        if flat.numel():
            super().start(flat)


def _saved(layouts: Sequence[Layout], parameters: Sequence[nn.Parameter]) -> list[list[int]]:
    index = {parameter: k for k, parameter in enumerate(parameters)}
    return [[index[parameter] for parameter in layout.parameters] for layout in layouts]


def _restored(groups: Sequence[Sequence[int]], parameters: Sequence[nn.Parameter]) -> list[Layout]:
    tensors = [tuple(parameters[k] for k in group) for group in groups]
    return [Layout(group, (0, sum(p.numel() for p in group))) for group in tensors]


class _Merging(Attachment):
    sums_gradients = True

    def __init__(self, ctx: Context, loop: Loop) -> None:
        self._ctx, self._loop = ctx, loop
        self._parameters = trainable(loop.model)
        self._measurement = _Measurement(ctx, self._parameters)
        self._steps, self._merged = 0, False
        self._use(bucket_layouts(self._parameters, None), overlap=False)

    def _use(self, layouts: Sequence[Layout], *, overlap: bool) -> None:
        self._layouts, self._merged = list(layouts), overlap
        self._inner = GradientAttachment(
            self._loop, layouts, _Sums(self._ctx.workers), self._ctx.workers, overlap=overlap
        )

    def flag_nonfinite(self, parameter: nn.Parameter, value: Tensor) -> None:
        self._inner.flag_nonfinite(parameter, value)

    def arrived(self, parameter: nn.Parameter, *, last: bool) -> None:
        if last and self._steps < MEASURED:
            self._measurement.arrived(parameter)
        self._inner.arrived(parameter, last=last)

    def gradients_ready(self) -> None:
        self._inner.gradients_ready()

    def after_step(self) -> None:
        self._steps += 1
        if self._steps <= MEASURED:
            self._use(self._measurement.layouts(), overlap=True)
            self._measurement.begin()

    def state_dict(self) -> dict[str, Any]:
        groups = _saved(self._layouts, self._parameters) if self._merged else None
        return {"steps": self._steps, "groups": groups, "costs": self._measurement.costs}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps, self._measurement.costs = state["steps"], state["costs"]
        if state["groups"] is not None:
            self._use(_restored(state["groups"], self._parameters), overlap=True)

    def close(self) -> None:
        self._inner.close()
