"""DreamDDP: the layers of a model are averaged in turn, each behind backward, by a schedule searched for the wire."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging.model_average import FlatTensors
from geartrain.distributed.collectives.messages import wait_all
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload, summed
from geartrain.distributed.exchange.all_reduce import begin_all_reduce
from geartrain.perf.capture.accounting import apart, uncharged
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.strategies.local.dreamddp.layer_schedule import Turns, even_turns, messages_in_turn
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.training.authoring import Alone, Attachment, Context, Count, Equivalence, Loop, Needs, Strategy


@dataclass(frozen=True, kw_only=True)
class DreamDDP(Strategy):
    """Local SGD that averages some layers in each step, so that every layer is averaged once in `period` steps.

        backward of step t, for each layer l whose turn it is:
            avg_l <- sum_j p_j * w_j,l          begins as soon as the layer's gradients are there
        after backward:
            wait;  w_i,l <- avg_l
            w_i <- w_i - lr * g_i               every layer, with the task's optimizer

    The first period is local SGD. At its end, workers measure when backward reaches each layer and how long the layer's
    all-reduce takes. From these times follows which layers are averaged in which step, so that workers wait as little
    as possible (`geartrain.strategies.local.dreamddp.layer_schedule`).

    Differs from the paper: a layer (a module with parameters of its own) is sent as one message and from a copy, where
    the authors send each tensor by itself and in place; neighbouring layers are sent together if latency is high, as
    between distant sites; times are measured in the run and not before it; a search that is not exponential finds the
    same schedule; workers are weighted by their samples. After the last step the models are averaged once more.

    Args:
        period: steps in which every layer is averaged, 1 or more; 10 in the authors' scripts.
        schedule: "filled": searched, and layers are averaged more often where the network would be idle; "searched":
            without that; "even": as many layers in each step, without measuring; "waited": the same, but averaged after
            the optimizer's step, without overlap.

    Costs, per worker and `period` steps, for M bytes of parameters: one all-reduce of each layer, with a ring
    2 M (W - 1)/W bytes in 2 (W - 1) messages for each layer, and more of them where they cost no time. A copy of the
    layers that are averaged in a step.

        period = period * t_c + time that workers wait,    t_c a step; local_sgd waits for the whole model

    Use it between sites joined by slow links, for models with many layers whose all-reduce takes about as long as
    `period` backward passes: then much of it is hidden. On a much slower network workers wait for nearly all of it, as
    with local_sgd, and on a fast one there is nothing to gain. On real machines, measured times differ from run to run,
    and so does the schedule; "even" is always the same. Batch-norm statistics and the optimizer's state stay local to
    each worker.

    Example:
        >>> str(DreamDDP(period=5))
        'dreamddp:period=5'
    """

    name = "dreamddp"
    paper = papers.DREAMDDP
    effect = "local"
    needs = Needs(attachable=True, timed=True)
    on_resize = "own"

    period: Count = 10
    schedule: Literal["filled", "searched", "even", "waited"] = "filled"

    @property
    def cycle(self) -> int:
        return self.period

    @property
    def settles_after(self) -> int:
        return self.period if self.searches else 0

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        return Alone() if ctx.num_workers == 1 else _DreamDDP(self, ctx, loop)

    @property
    def searches(self) -> bool:
        """Whether times decide which layers are averaged in which step."""
        return self.period > 1 and self.schedule in ("filled", "searched")

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        """Of the periods after the first one; the schedule is searched by the times that are predicted."""
        compute = cost_terms.slowest(workload, place, batch, model, buckets=False)
        step, begin = compute.gradient + compute.update, compute.gradient
        if place.num_workers == 1:
            memory = cost_terms.worker_memory(workload, compute.samples, gradients="fresh")
            return Cost(compute=step, sent=(Traffic(),), memory=memory)
        layers = _layers_in(workload)
        ready = cost_terms.ready_times(compute, workload, layers)
        order = sorted(range(len(layers)), key=ready.__getitem__) if self.searches else range(len(layers))
        ready, numels = [ready[k] for k in order], [sum(workload.parameters[p].numel for p in layers[k]) for k in order]

        def travel(numel: int) -> tuple[float, tuple[Traffic, ...]]:
            return cost_terms.native_all_reduce(place, numel, workload)

        if self.searches:
            wire, start = [travel(numel)[0] for numel in numels], travel(1)[0]
            turns = messages_in_turn(ready, wire, start, self.period, fill=self.schedule == "filled")
        else:
            turns = _even_messages(len(layers), self.period)
        exposed, seconds, sent = 0.0, 0.0, list[Sequence[Traffic]]()
        for turn in turns:
            moments = [begin if self.schedule == "waited" else max(ready[k] for k in message) for message in turn]
            each = [travel(sum(numels[k] for k in message)) for message in turn]
            exposed += max(0.0, cost_terms.one_after_another(moments, [one[0] for one in each]) - begin)
            seconds += sum(one[0] for one in each)
            sent += [one[1] for one in each]
        sizes = [sum(numels[k] for message in turn for k in message) for turn in turns]
        kernels = 2 * len(sent) + len(workload.parameters)  # packed and weighed by message, put back by tensor
        merging = cost_terms.passes_time(place, 6 * sum(sizes) / workload.num_parameters, kernels, workload, model)
        return Cost(
            compute=step + merging / self.period,
            exposed_communication=exposed / self.period,
            hidden_communication=(seconds - exposed) / self.period,
            sent=tuple(traffic.per(self.period) for traffic in summed(sent, place.num_workers)),
            memory=cost_terms.worker_memory(
                workload, compute.samples, gradients="fresh", averaging=max(sizes) * workload.element_size
            ),
            notes=(f"after step {self.period}",) if self.searches else (),
        )

    def equivalences(self) -> tuple[Equivalence, ...]:
        waited = DreamDDP(period=1, schedule="waited")
        return (
            Equivalence(waited, "close", Synchronous(), linear=True),
            Equivalence(waited, "equals", LocalSGD(period=1)),
            Equivalence(DreamDDP(period=1), "equals", DreamDDP(period=1, schedule="even")),
        )


def layers_of(model: nn.Module) -> list[list[nn.Parameter]]:
    """What is trained, module by module, the last one first; a tied parameter belongs to the module that has it first.

    Example:
        >>> [len(layer) for layer in layers_of(nn.Sequential(nn.Linear(2, 2), nn.ReLU(), nn.Linear(2, 2, bias=False)))]
        [1, 2]
    """
    seen: set[nn.Parameter] = set()
    layers = []
    for module in model.modules():
        own = [p for p in module.parameters(recurse=False) if p.requires_grad and p not in seen]
        seen.update(own)
        layers.append(own)
    return [layer for layer in reversed(layers) if layer]


def _layers_in(workload: Workload) -> list[list[int]]:
    """The same of a workload, by the names of its parameters: their positions in `workload.parameters`."""
    modules: dict[str, list[int]] = {}
    for position, parameter in enumerate(workload.parameters):
        modules.setdefault(parameter.name.rpartition(".")[0], []).append(position)
    return list(reversed(modules.values()))


def _even_messages(count: int, period: int) -> list[Turns]:
    """As many layers in each step of a period, each in a message of its own."""
    return [[[layer] for layer in turn] for turn in even_turns(count, period)]


class _DreamDDP(Attachment):
    """A message is a list of layers that travel together; a turn is the messages of one step of a period."""

    saved = ("_rounds", "_turns", "_apart", "_share")

    def __init__(self, strategy: DreamDDP, ctx: Context, loop: Loop) -> None:
        self._ctx, self._loop, self._period = ctx, loop, strategy.period
        self._waits, self._fills = strategy.schedule == "waited", strategy.schedule == "filled"
        self._layers = layers_of(loop.model)
        self._layer_of = {parameter: number for number, layer in enumerate(self._layers) for parameter in layer}
        self._turns = None if strategy.searches else _even_messages(len(self._layers), strategy.period)
        self._rounds = 0  # backwards after which there was or will be a step
        self._open = self._apart = False  # whether this step's backward has begun; whether models may differ
        self._share = 1 / ctx.num_workers
        self._due: list[list[int]] = []  # messages of this step that have not been sent
        self._missing: list[int] = []  # gradients that each layer has not got yet
        self._ready: dict[int, float] = {}  # layer -> when it had all of them
        self._travelling: list[tuple[FlatTensors, list[dist.Work]]] = []

    def _begin(self) -> None:
        self._open, self._apart, self._share = True, True, self._loop.share()
        self._missing = [len(layer) for layer in self._layers]
        self._due = [] if self._turns is None else self._turns[self._rounds % self._period].copy()
        self._rounds += 1

    @property
    def _measures(self) -> bool:
        """Whether this is the step whose times the schedule is made from."""
        return self._turns is None and self._rounds == self._period

    def arrived(self, parameter: nn.Parameter, *, last: bool) -> None:
        if not last:
            return
        if not self._open:
            self._begin()
        layer = self._layer_of[parameter]
        self._missing[layer] -= 1
        if self._missing[layer] or self._waits:
            return
        with apart():
            if self._measures and parameter.grad is not None:
                self._ready[layer] = self._now(parameter.grad)
            # In the same order on all workers, whatever each of them uses.
            while self._due and not any(self._missing[one] for one in self._due[0]):
                self._send(self._due.pop(0))

    def _now(self, tensor: Tensor) -> float:
        """When the device has made a tensor."""
        if not self._ctx.meta:
            with uncharged():
                tensor.flatten()[:1].tolist()
        return self._ctx.clock.now()

    def gradients_ready(self) -> None:
        if not self._open:
            self._begin()
        self._open = False
        if self._measures:
            self._turns = self._search()
        elif not self._waits:
            self._average()

    def after_step(self) -> None:
        if self._waits:
            self._apart = sum(map(len, self._due)) < len(self._layers)
            self._average()

    def _send(self, message: Sequence[int]) -> None:
        """Begin to average some layers."""
        flat = FlatTensors([parameter for layer in message for parameter in self._layers[layer]])
        flat.pack_parameters()
        works = [begin_all_reduce(t.mul_(self._share), self._ctx.workers, dist.ReduceOp.SUM) for t in flat.flats]
        self._travelling.append((flat, works))

    def _average(self, *more: Sequence[int]) -> None:
        """Send what is due, and these, and wait for all that travels."""
        for message in (*self._due, *more):
            self._send(message)
        for flat, works in self._travelling:
            wait_all(works)
            flat.unpack_parameters()
        self._due, self._travelling = [], []

    def _search(self) -> list[Turns]:
        """Average all layers one by one, and divide them among the steps by the times of this one."""
        device = "cpu" if self._ctx.meta else self._ctx.device  # times are numbers also where tensors have none
        nothing = torch.zeros(1, device=device)
        moments: list[float] = []
        for _ in range(2):  # after the first one all are here
            dist.all_reduce(nothing, group=self._ctx.workers)
            moments.append(self._now(nothing))
        for number, layer in enumerate(self._layers):
            self._average([number])
            moments.append(self._now(layer[0]))
        begun, ended = min(self._ready.values(), default=0.0), max(self._ready.values(), default=0.0)
        ready = [self._ready.get(number, ended) - begun for number in range(len(self._layers))]
        agreed = torch.tensor([*ready, *(b - a for a, b in pairwise(moments))], dtype=torch.float64, device=device)
        dist.all_reduce(agreed, group=self._ctx.workers)
        times = [total / self._ctx.num_workers for total in agreed.tolist()]
        ready, wire, start = times[: len(ready)], times[len(ready) + 1 :], times[len(ready)]
        order = sorted(range(len(ready)), key=ready.__getitem__)
        ready, wire = ([those[layer] for layer in order] for those in (ready, wire))
        turns = messages_in_turn(ready, wire, start, self._period, fill=self._fills)
        return [[[order[place] for place in message] for message in turn] for turn in turns]

    def finish(self) -> None:
        """All models become their average."""
        if self._apart:
            self._average(range(len(self._layers)))
            self._apart = False
