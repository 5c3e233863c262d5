"""Parameter servers that wait for all workers: workers push gradients and pull new values, servers sum and update.

    worker:             push each part's gradients to the server of its rack;  receive the part's new values
    server, its parts:  wait for the workers of its rack, and for the sums of the other racks;  add in order;  update;
                        send the new values to those workers, and to the servers of the other racks
    server, others:     wait for the workers of its rack;  add in order;  send the sum to the part's owner;
                        pass on its new values to the workers

With one rack a server has no others. New values come without being asked for.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed import cost_terms
from geartrain.distributed.collectives.messages import post_recv, post_send, wait_all
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload
from geartrain.distributed.exchange.sharded_optimizer import ShardUpdate, add_in_order
from geartrain.distributed.servers.partition import Cut, Parts
from geartrain.distributed.servers.sync_server_cost import cost
from geartrain.training.authoring import Batches, Context, Needs, Service, StepResult, Strategy, Task, Worker
from geartrain.training.core.backward import backward, nonfinite_flag_of, on_device
from geartrain.training.core.buckets import Bucket, GradientBuckets, flat_parameters

_OfPart = Callable[[int], list[dist.Work]]

_END = 1


class SynchronousServers(Strategy):
    """A method whose workers push gradients to servers that wait for all of them. It says how the model is cut up.

    Attributes:
        placement: "own": servers have machines of their own; "colocated": they share devices with workers.
    """

    placement: Literal["dedicated", "colocated"]
    needs = Needs(lanes=True)
    on_resize = "equal"

    @abstractmethod
    def cut(self, numels: Sequence[int], element: int) -> Parts:
        """Which server has what, see `server_parts`: of tensors with so many elements, of so many bytes each."""

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        return PushingWorker(ctx, task, self.cut) if ctx.role == "worker" else Server(ctx, task, self.cut)

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        cost_terms.check_services(place, self.roles(place.num_workers).services, self)
        return cost(self.cut, workload, place, batch, model, colocated=self.placement == "colocated")


class PushingWorker(Worker):
    """Pushes gradients and pulls new values, part by part.

    Args:
        ctx, task: as in `bind`.
        cut: how the model is cut up.
    """

    def __init__(self, ctx: Context, task: Task, cut: Cut) -> None:
        self._ctx, self._task = ctx, task
        self.model = task.model(ctx.seed).to(ctx.device)
        self._nonfinite_flag = nonfinite_flag_of(self.model)
        self._parts = parts = Parts.of_model(self.model, cut)
        self._rack = next(r for r in range(parts.num_racks) if ctx.rank in parts.workers(r, ctx.num_workers))
        layout = parts.layout(self.model)
        self._flat = flat_parameters(layout)
        # During backward the old values are still needed; after it the new ones are received into their place.
        self._new = torch.empty_like(self._flat) if parts.overlap else self._flat
        self._arriving = [self._new[part] for part in layout.slices()]
        self._buckets = GradientBuckets([layout], self._exchange, overlap=parts.overlap, in_order=False)
        self._works: list[dist.Work] = []
        self._control = _control_group(ctx)

    def _exchange(self, part: Bucket) -> None:
        """Push the gradients of a part and be ready for its new values."""
        server = self._ctx.num_workers + self._parts.entry(part.index, self._rack)
        self._works += post_send(part.flat, server, self._ctx.everyone, _push(part.index))
        self._works += post_recv(self._arriving[part.index], server, self._ctx.everyone, _pull(part.index))

    def step(self, batches: Batches) -> StepResult:
        batch = on_device(batches.take(), self._ctx.device)
        loss = backward(self._task, self.model, batch, self._buckets, self._nonfinite_flag)
        wait_all(self._works)
        self._works.clear()
        if self._new is not self._flat:
            self._flat.copy_(self._new)
        return StepResult(None if self._ctx.meta else loss.item(), batch.num_samples)

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])

    def close(self) -> None:
        self._buckets.close()
        end = torch.zeros(1, device=self._ctx.device)
        servers = range(self._ctx.num_workers, self._ctx.num_workers + self._parts.num_servers)
        wait_all([work for server in servers for work in post_send(end, server, self._control, _END)])


class Server(Service):
    """Updates its own parts, and stands between its rack and the owners of others.

    Lanes listen, each for what comes in one order; all work is done in another one, as it comes in.
    """

    def __init__(self, ctx: Context, task: Task, cut: Cut) -> None:
        self._ctx, self._step, server = ctx, 0, ctx.rank - ctx.num_workers
        model = task.model(ctx.seed).to(ctx.device)
        self._parts = parts = Parts.of_model(model, cut)
        self._rack = parts.rack_of(server)
        self._workers = parts.workers(self._rack, ctx.num_workers)
        self._others = [rack for rack in range(parts.num_racks) if rack != self._rack]
        self._owned, self._relayed = parts.owned(server), parts.relayed(server)
        layout = parts.layout(model)
        flat, places = flat_parameters(layout), layout.slices()
        self._values = {part: flat[places[part]].clone() for part in (*self._owned, *self._relayed)}
        self._pushed = {part: [torch.empty_like(value) for _ in self._workers] for part, value in self._values.items()}
        # The sum of a rack is made in the place of its first worker's gradients.
        self._sums = {part: self._rack_sums(part) for part in self._owned}
        shapes = parts.shapes(model, server)
        self._updates = {
            part: ShardUpdate(task, self._values[part], self._pushed[part][0], shapes) for part in self._owned
        }
        self._heard, self._control = ctx.queue(), _control_group(ctx)

    def _rack_sums(self, part: int) -> list[Tensor]:
        """Where the sum of each rack will be."""
        own, racks = self._pushed[part][0], range(self._parts.num_racks)
        return [own if rack == self._rack else torch.empty_like(own) for rack in racks]

    def run(self) -> None:
        """Serve in lanes until every worker has said that it ends; what they then wait for never comes."""
        ctx = self._ctx
        listening = [
            ("gradients", self._owned, self._receive_gradients, self._update),
            ("pushes", self._relayed, self._receive_pushes, self._pass_on_sum),
            ("values", self._relayed, self._receive_values, self._hand_out),
        ]
        for name, parts, receive, react in listening:
            if parts:
                ctx.spawn(partial(self._listen, parts, receive, react), name, daemon=True)
        if self._values:
            ctx.spawn(partial(self._serve, len(self._owned) + 2 * len(self._relayed)), "serve", daemon=True)
        ends = [torch.zeros(1, device=ctx.device) for _ in range(ctx.num_workers)]
        wait_all([work for w, end in enumerate(ends) for work in post_recv(end, w, self._control, _END)])

    def _listen(self, parts: Sequence[int], receive: _OfPart, react: _OfPart) -> None:
        while True:
            for part, works in [(part, receive(part)) for part in parts]:
                wait_all(works)
                self._heard.put((react, part))

    def _serve(self, events: int) -> None:
        """Steps of so many events."""
        while True:
            react, part = self._heard.get()
            step, self._step = self._step, self._step + 1  # when workers hear of it, the state is that after the step
            self._ctx.mark_step(step, "begin")
            sent = react(part)
            for _ in range(events - 1):
                react, part = self._heard.get()
                sent += react(part)
            wait_all(sent)
            self._ctx.mark_step(step, "end")

    def _update(self, part: int) -> list[dist.Work]:
        """Sum over the rack's workers, then over the racks; update, and send the new values."""
        add_in_order(self._pushed[part], into=0)
        add_in_order(self._sums[part], into=self._rack)
        self._updates[part].apply()
        farther = [self._server(part, rack) for rack in self._others]
        return self._send(self._values[part], farther, _pull(part)) + self._hand_out(part)

    def _pass_on_sum(self, part: int) -> list[dist.Work]:
        add_in_order(self._pushed[part], into=0)
        return self._send(self._pushed[part][0], [self._owner(part)], _push(part))

    def _hand_out(self, part: int) -> list[dist.Work]:
        return self._send(self._values[part], self._workers, _pull(part))

    def _send(self, tensor: Tensor, ranks: Iterable[int], tag: int) -> list[dist.Work]:
        return [work for rank in ranks for work in post_send(tensor, rank, self._ctx.everyone, tag)]

    def _receive(self, into: Sequence[Tensor], ranks: Iterable[int], tag: int) -> list[dist.Work]:
        pairs = zip(into, ranks, strict=True)
        return [work for tensor, rank in pairs for work in post_recv(tensor, rank, self._ctx.everyone, tag)]

    def _receive_pushes(self, part: int) -> list[dist.Work]:
        return self._receive(self._pushed[part], self._workers, _push(part))

    def _receive_gradients(self, part: int) -> list[dist.Work]:
        """What this rack's workers push, and the sums of the other racks."""
        sums = [self._sums[part][rack] for rack in self._others]
        farther = [self._server(part, rack) for rack in self._others]
        return self._receive_pushes(part) + self._receive(sums, farther, _push(part))

    def _receive_values(self, part: int) -> list[dist.Work]:
        return self._receive([self._values[part]], [self._owner(part)], _pull(part))

    def _server(self, part: int, rack: int) -> int:
        """The rank of the server through which a rack's gradients of a part go."""
        return self._ctx.num_workers + self._parts.entry(part, rack)

    def _owner(self, part: int) -> int:
        return self._ctx.num_workers + self._parts.owner(part)

    def state_dict(self) -> dict[str, Any]:
        owned = sorted(self._owned)
        return {
            "shard": torch.cat([self._values[part] for part in owned]) if owned else torch.empty(0),
            "updates": [self._updates[part].state_dict() for part in owned],
            "step": self._step,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        owned = sorted(self._owned)
        self._step = state["step"]
        for part, values in zip(owned, state["shard"].split([self._parts.sizes[part] for part in owned]), strict=True):
            self._values[part].copy_(values)
        for part, kept in zip(owned, state["updates"], strict=True):
            self._updates[part].load_state_dict(kept)


def _push(part: int) -> int:
    """The tag of a part's gradients."""
    return _END + 1 + 2 * part


def _pull(part: int) -> int:
    """The tag of a part's new values."""
    return _END + 2 + 2 * part


def _control_group(ctx: Context) -> dist.ProcessGroup:
    """For saying that the run ends: the server listens here beside the lanes that serve."""
    group = ctx.group(range(ctx.world_size))
    assert group is not None, "every rank is in it"
    return group
