"""DPSGD (distributed and parallel): lock-free workers on the memory of a machine, asynchronous machines on a server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging.node_groups import by_machine
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload
from geartrain.distributed.servers.async_server import Server, ServerLink, Serving, flat_model, one_server
from geartrain.distributed.servers.async_server_cost import Round, serving_cost
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.single import Single
from geartrain.training.authoring import (
    Alone,
    Attachment,
    Batches,
    Context,
    Count,
    Loop,
    Needs,
    Roles,
    Service,
    Stateful,
    StepResult,
    Strategy,
    Task,
    Worker,
)
from geartrain.training.core.backward import backward, nonfinite_flag_of, on_device, update
from geartrain.training.core.buckets import GradientBuckets, flat_parameters, trainable

_SERVING = Serving(gather=1)


@dataclass(frozen=True, kw_only=True)
class DPSGDHybrid(Strategy):
    """Workers of a machine train one model in shared memory; machines exchange it with a server, and wait for nobody.

        machine m:    u <- v;  u0 <- u
                      every worker, `period` times, without locks (HOGWILD!):
                          g <- gradient at u as it is now;   u <- u - lr * p * g      with the task's optimizer
                      push u - u0
        server:       on a push of any machine:   v <- v + (u - u0);   reply v

    p is the worker's share of the global batch, so all workers together make about the progress of one step of
    `synchronous`.

    Differs from the paper, of which the abstract and the introduction were read: all workers take the same number of
    steps, where a shared counter could distribute them; the server applies one change at a time. PyTorch has no atomic
    additions: on real machines an update can get lost if two workers write the same value at once, in simulation none.

    Args:
        period: steps of each worker between two exchanges with the server, 1 or more; chosen.

    Costs, for M bytes of parameters: every `period` steps each machine sends M and receives M; the server sends and
    receives M for each machine. A machine keeps two copies of the model, each of its workers its own gradients.

        round = max(period * t_c + 2 M / B, P M / B),    t_c a step, P machines

    Use it for training on processors, with several workers per machine and a slow network. Not with an optimizer like
    Adam, which takes full steps for weighted gradients: those of all workers add up. Longer periods send less, but the
    changes are older when the server gets them.

    Example:
        >>> str(DPSGDHybrid(period=8))
        'dpsgd_hybrid:period=8'
    """

    name = "dpsgd_hybrid"
    paper = papers.DPSGD_HYBRID
    effect = "asynchronous"
    needs = Needs(lanes=True)
    no_loop = "the workers of a machine share one model, which they change at any time; a loop has its own"

    period: Count = 4

    @property
    def cycle(self) -> int:
        return self.period

    @property
    def settles_after(self) -> int:
        return self.period  # all machines push the first time at once, and then one after another

    def roles(self, num_workers: int) -> Roles:
        return one_server() if num_workers > 1 else Roles()

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        return Alone()  # one worker; others have a server, which a loop has not

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        if ctx.num_workers == 1:
            return super().bind(ctx, task)
        groups = [ctx.group(workers) for workers in by_machine(ctx.nodes[: ctx.num_workers])]
        machine = next((group for group in groups if group is not None), None)
        if machine is not None:
            return _SharingWorker(self, ctx, task, machine)
        _, _, flat = flat_model(ctx, task)
        return Server(_SERVING, ctx, flat, _Added(flat))

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        """Between machines alike; without what their workers take from each other in memory."""
        if place.num_workers == 1:
            return Single().cost(workload, place, batch, model)
        adding = cost_terms.reduce_time(place, place.num_workers, workload.num_parameters, workload, model)
        every = Round(
            pushing=[workers[0] for workers in by_machine(place.nodes[: place.num_workers])],
            steps=self.period,
            updating=cost_terms.slowest(workload, place, batch, model).update,
            preparing=cost_terms.passes_time(place, 5, 2, workload, model),
        )
        found = serving_cost(_SERVING, adding, workload, place, batch, model, state=0, every=every)
        samples = max(cost_terms.shares(place, batch))
        memory = cost_terms.worker_memory(workload, samples, gradients="moved", pulled=workload.gradient_bytes)
        return replace(found, memory=memory)


class _Added(Stateful):
    """The server's rule: what comes is added to the model."""

    def __init__(self, flat: Tensor) -> None:
        self._flat, self.gradient = flat, torch.zeros_like(flat)

    def apply(self, staleness: Sequence[int]) -> None:
        self._flat.add_(self.gradient)


class _SharingWorker(Stateful, Worker):
    """One of a machine's workers; the first of them speaks with the server."""

    saved = ("model", "_optimizer", "_pulled", "_steps")

    def __init__(self, strategy: DPSGDHybrid, ctx: Context, task: Task, machine: dist.ProcessGroup) -> None:
        self._ctx, self._task, self._machine, self._period = ctx, task, machine, strategy.period
        self.model, layout, flat = flat_model(ctx, task)
        self._shared = flat_parameters(layout, into=ctx.machine_memory(flat))
        self._speaks, self._pulled = machine.rank() == 0, flat  # u0, on the worker that speaks with the server
        self._nonfinite_flag = nonfinite_flag_of(self.model)
        self._buckets = GradientBuckets([layout], lambda bucket: None, overlap=False)
        self._optimizer = task.optimizer(trainable(self.model))
        self._server = ServerLink(ctx, self._shared)
        self._steps, self._begun = 0, False

    def step(self, batches: Batches) -> StepResult:
        if not self._begun:
            self._meet()  # all have put the same into the memory
            self._begun = True
        batch = on_device(batches.take(), self._ctx.device)
        loss = backward(self._task, self.model, batch, self._buckets, self._nonfinite_flag)
        self._ctx.clock.sleep(0.0)  # what others have written by now stands in the memory, on a virtual clock too
        update(self._task, self._optimizer)
        self._ctx.clock.sleep(0.0)
        self._steps += 1
        if self._steps % self._period == 0:
            self._exchange()
        return StepResult(None if self._ctx.meta else loss.item(), batch.num_samples)

    def _meet(self) -> None:
        """Until all workers of the machine are here: nobody writes."""
        if self._machine.size() > 1:
            dist.barrier(group=self._machine)

    @torch.no_grad()
    def _exchange(self) -> None:
        self._meet()
        if self._speaks:
            self._server.push(self._shared - self._pulled)
            self._pulled.copy_(self._shared)
        self._meet()

    def pause(self) -> None:
        self._meet()
        self._server.pause()

    @torch.no_grad()
    def finish(self) -> None:
        """Take the server's last model, and what no machine has pushed yet."""
        self._meet()
        left = self._shared - self._pulled if self._speaks else torch.zeros_like(self._shared)
        self._meet()
        self._server.finish()
        dist.all_reduce(left, group=self._ctx.workers)  # all have the last model now
        if self._speaks:
            self._shared.add_(left)
            self._pulled.copy_(self._shared)
        self._meet()

    def close(self) -> None:
        self._buckets.close()
        self._server.close()
