"""Asynchronous parameter server: workers push gradients and pull the model without a barrier.

    worker i:   g <- gradient at w_i;  push g;  w_i <- what the server replies
    server:     on a gradient of worker i, computed at version v_i:  tau = v - v_i
                once K = `grads_per_update` gradients wait (or one per active worker, if fewer):
                    w <- update(w, mean of these gradients);  v <- v + 1;  reply w to their workers, v_i <- v

A worker waits only for its own reply. The server tracks v_i, so gradients carry no version. They are scaled to
`weight_i * W / K * g_i`, which gives the mean for equal local batches.

With `on_stale="drop"`, a gradient with tau > `max_staleness` is discarded and its worker receives w. With "block", the
oldest gradients go first, and an update waits while a gradient still being computed could exceed the bound. Worker i's
deadline is v_i + `max_staleness`. All deadlines can be met after an update at version v if and only if, for every
version d, at most K (d - v) of the other workers have a deadline of d or earlier.

The server does not wait for paused, finished or dead workers, but still uses a dead worker's completed push. When all
have finished, it sends them the final model. Checkpoints are consistent because all workers pause after the same step
with no gradient in flight, leaving the server with only its model, optimizer and versions.

One server step in the log spans W replies and records the staleness of used and dropped gradients.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from typing import Any, Literal, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.groups import new_world_group
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.comm.gradients.sharded_optimizer import shard_layout
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import BucketLayout, GradientBuckets, flatten_parameters
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.strategy import Strategy
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.worker import FROZEN_ACCESS, Service, StepResult, Worker

StalePolicy = Literal["drop", "block"]

_PUSH_TAG = 1
_PULL_TAG = 2
_CONTROL_TAG = 3
_ACK_TAG = 4
_SHUTDOWN_TAG = 5
AsyncSendRecvFn = Callable[[Tensor, int, dist.ProcessGroup, int], list[dist.Work]]


@dataclass(frozen=True, kw_only=True)
class AsyncServerConfig:
    """Update and reply policy of an asynchronous parameter server.

    Attributes:
        grads_per_update: Number of gradients averaged in one update.
        max_staleness: Bound on staleness in updates, or None for no bound.
        on_stale: Whether the bound is enforced by dropping gradients or by blocking.
        blocking: Whether the server waits for each reply to be sent. Otherwise it sends a copy, overlapped with later
            updates. Replies are always sequential: concurrent ones would share the link and keep their workers pushing
            at the same time.
    """

    grads_per_update: int
    max_staleness: int | None = None
    on_stale: StalePolicy = "drop"
    blocking: bool = False

    def staleness_bound(self, num_workers: int) -> int:
        """Return the largest gradient staleness to expect, in server updates.

        This is `max_staleness` if set, and otherwise the staleness that results when workers take turns.
        """
        if self.max_staleness is not None:
            return self.max_staleness
        return self._round_robin_staleness(num_workers)

    def _round_robin_staleness(self, num_workers: int) -> int:
        return math.ceil(num_workers / self.grads_per_update) - 1

    def check(self, strategy: Strategy, num_workers: int) -> AsyncServerConfig:
        """Return self, or raise `StrategyError` if these settings are infeasible for `num_workers`."""
        grads_per_update = self.grads_per_update
        bound = self.max_staleness
        if grads_per_update > num_workers:
            raise StrategyError(
                f"{strategy.name}: grads_per_update={grads_per_update} waits for more gradients than {num_workers} "
                "worker(s) can have in flight.\n"
                f"  use grads_per_update={num_workers} or less, or grads_per_update=none for all"
            )
        min_staleness = self._round_robin_staleness(num_workers)
        if self.on_stale == "block" and bound is not None and bound < min_staleness:
            raise StrategyError(
                f"{strategy}: with {num_workers} workers and {grads_per_update} gradient(s) per update, "
                f"the first gradients are up to {min_staleness} updates old, "
                f"so blocking cannot enforce a staleness bound of {bound}.\n"
                f"  use max_staleness={min_staleness}, or on_stale=drop"
            )
        return self


class _WorkerEvent(IntEnum):
    """What the server learns about a worker. The values are sent in control messages."""

    PUSHED = 0
    PAUSED = 1
    FINISHED = 2
    LEFT = 3  # It closed without finishing.
    LOST = 4  # Its connection broke.


class ServerOptimizer(Protocol):
    """Server-side optimizer that updates the flat model in place.

    Attributes:
        gradient: 1-D buffer for the next gradient.
    """

    gradient: Tensor

    def apply(self, staleness: Sequence[int]) -> bool:
        """Take one step with `gradient`, the mean of gradients with the given staleness values.

        Return whether this counts as an update, which adds to the staleness of other gradients.
        """

    def advance_lr_schedule(self) -> None:
        """Advance the learning rate schedule. Called once per global batch of received gradients."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> None: ...


class ModelHistory:
    """A worker's recent models, sampled at random to inject staleness without other workers.

    Args:
        max_delay: Largest delay in updates.
        generator: Generator used to sample delays.
    """

    def __init__(self, max_delay: int, generator: torch.Generator) -> None:
        self._models: deque[Tensor] = deque(maxlen=max_delay + 1)
        self._generator = generator

    def load_random_past_model(self, flat: Tensor) -> int:
        """Copy a randomly chosen recent model into `flat` and return its age in updates."""
        delay = int(torch.randint(len(self._models), (), generator=self._generator, device=self._generator.device))
        flat.copy_(self._models[-1 - delay])
        return delay

    def append(self, flat: Tensor) -> None:
        """Store a copy of the newest model."""
        self._models.append(flat.clone())

    def state_dict(self) -> dict[str, Any]:
        return {"models": list(self._models), "generator": self._generator.get_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._models.clear()
        self._models.extend(model.to(self._generator.device) for model in state["models"])
        self._generator.set_state(state["generator"])


def build_flat_model(ctx: Context, task: Task) -> tuple[torch.nn.Module, BucketLayout, Tensor]:
    """Build the model with its trainable parameters as views of one flat tensor. Return `(model, layout, flat)`."""
    model = task.build_model(ctx.seed).to(ctx.device)
    layout = shard_layout(model, 1, "even")
    return model, layout, flatten_parameters(layout)


class AsyncServerClient:
    """Worker side of the asynchronous parameter server protocol.

    Args:
        flat: The worker's 1-D parameters, overwritten by each reply.
    """

    def __init__(self, ctx: Context, flat: Tensor) -> None:
        self._ctx = ctx
        self._flat = flat
        self._server = ctx.num_workers
        # Each kind of control message has its own group, so that a server task can block on it alone.
        self._control_group = new_world_group(ctx)
        self._shutdown_group = new_world_group(ctx)
        self._finished = False

    def push(self, flat: Tensor) -> None:
        """Send a gradient or other update and block until the server replies with the model."""
        wait_all(post_send(flat, self._server, self._ctx.everyone, _PUSH_TAG))
        self._pull()

    def pause(self) -> None:
        """Notify the server that this worker will send no gradients until all workers have paused."""
        self._send_control(_WorkerEvent.PAUSED)
        wait_all(post_recv(_control_message_tensor(self._ctx), self._server, self._control_group, _ACK_TAG))

    def finish(self) -> None:
        """Wait for all workers to finish and receive the final model."""
        self._send_control(_WorkerEvent.FINISHED)
        self._pull()
        self._finished = True

    def close(self) -> None:
        if not self._finished:
            self._send_control(_WorkerEvent.LEFT)
        wait_all(post_send(_control_message_tensor(self._ctx), self._server, self._shutdown_group, _SHUTDOWN_TAG))

    def _pull(self) -> None:
        wait_all(post_recv(self._flat, self._server, self._ctx.everyone, _PULL_TAG))

    def _send_control(self, event: _WorkerEvent) -> None:
        message = _control_message_tensor(self._ctx, event)
        wait_all(post_send(message, self._server, self._control_group, _CONTROL_TAG))


class AsyncServerWorker(Worker):
    """Worker that pushes each gradient to an asynchronous server and pulls the latest model.

    Args:
        grads_per_update: Number of gradients in one server update.
        history: If given, supplies an older model for each gradient.
    """

    parameter_access = FROZEN_ACCESS

    def __init__(
        self, ctx: Context, task: Task, grads_per_update: int, history: ModelHistory | None, num_microbatches: int
    ) -> None:
        self._ctx = ctx
        self._history = history
        self.model, layout, self._flat = build_flat_model(ctx, task)
        # Workers can share a loss scale and a token count only if they step in lockstep.
        gradient_group = None
        if grads_per_update == ctx.num_workers:
            gradient_group = ctx.workers
        self._backward = TaskBackward(task, self.model, gradient_group, num_microbatches=num_microbatches)
        self._buckets = GradientBuckets([layout], lambda bucket: None, overlap=False)
        # Batch weights sum to 1 over all workers, but an update sums only `grads_per_update` gradients.
        self._weight_scale = ctx.num_workers / grads_per_update
        self._server = AsyncServerClient(ctx, self._flat)
        if history is not None:
            history.append(self._flat)

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        staleness = None
        if self._history is not None:
            staleness = self._history.load_random_past_model(self._flat)

        scaled = Batch(batch.data, batch.num_samples, batch.weight * self._weight_scale, batch.split_fn)
        loss = self._backward.backward_into_buckets(self._buckets, scaled)
        self._server.push(self._buckets.flat_buffers[0])  # The reply overwrites the model.
        if self._history is not None:
            self._history.append(self._flat)

        mean_loss = None if self._ctx.uses_meta_tensors else loss.mean.item()
        return StepResult(mean_loss, batch.num_samples, items=loss.items, staleness=staleness)

    def pause(self) -> None:
        self._server.pause()

    def finish(self) -> None:
        """Wait for all workers to finish and receive the final model."""
        self._server.finish()

    def close(self) -> None:
        self._buckets.close()
        self._backward.close()
        self._server.close()

    def state_dict(self) -> dict[str, Any]:
        history = None if self._history is None else self._history.state_dict()
        return {"model": self.model.state_dict(), "backward": self._backward.state_dict(), "history": history}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._backward.load_state_dict(state["backward"])
        if self._history is not None:
            self._history.load_state_dict(state["history"])


class AsyncServerService(Service):
    """Parameter server that applies gradients as they arrive.

    Per-worker background tasks receive messages and detect lost workers. Another task applies the updates.

    Args:
        flat: 1-D model parameters.
        optimizer: Updates `flat` in place.
    """

    def __init__(self, config: AsyncServerConfig, ctx: Context, flat: Tensor, optimizer: ServerOptimizer) -> None:
        self._config = config
        self._ctx = ctx
        self._flat = flat
        self._optimizer = optimizer
        workers = range(ctx.num_workers)

        # One buffer per worker is enough, since a worker does not push again before it has its reply.
        self._pushed_gradients = [torch.empty_like(flat) for _ in workers]
        if config.blocking:
            self._replies = [flat] * ctx.num_workers
        else:  # Later updates change `flat` while a reply is being sent.
            self._replies = [torch.empty_like(flat) for _ in workers]

        self._version = 0  # The number of updates so far.
        self._worker_versions = [0] * ctx.num_workers  # The version that each worker last received.
        self._gradients_since_lr_step = 0

        self._active = set(workers)  # Workers whose gradients an update may wait for.
        self._waiting: list[int] = []  # Workers whose gradient has arrived but is not applied yet.
        self._finishing: set[int] = set()  # Workers that wait for the final model.
        self._departed: set[int] = set()  # Workers that left or were lost.

        # The current step in the log.
        self._step = 0
        self._in_step = False
        self._used_staleness: list[int] = []
        self._dropped_staleness: list[int] = []

        self._control_group = new_world_group(ctx)
        self._shutdown_group = new_world_group(ctx)
        self._events = ctx.queue()
        self._reply_queue = ctx.queue()

    def run(self) -> None:
        """Serve in background tasks until every worker has shut down or been lost."""
        ctx = self._ctx
        for worker in range(ctx.num_workers):
            ctx.spawn(partial(self._receive_pushes, worker), f"pushes-{worker}", daemon=True)
            ctx.spawn(partial(self._receive_control, worker), f"control-{worker}", daemon=True)
        ctx.spawn(self._serve, "serve", daemon=True)
        if not self._config.blocking:
            ctx.spawn(self._send_replies, "replies", daemon=True)

        messages = [_control_message_tensor(ctx) for _ in range(ctx.num_workers)]
        shutdowns = []
        for worker, message in enumerate(messages):
            shutdowns.append(post_recv(message, worker, self._shutdown_group, _SHUTDOWN_TAG))
        for works in shutdowns:
            _wait_unless_worker_lost(works)

    def _receive_pushes(self, worker: int) -> None:
        gradient = self._pushed_gradients[worker]
        group = self._ctx.everyone
        while _transfer_unless_worker_lost(post_recv, gradient, worker, group, _PUSH_TAG):
            self._events.put((worker, _WorkerEvent.PUSHED))
        self._events.put((worker, _WorkerEvent.LOST))

    def _receive_control(self, worker: int) -> None:
        message = _control_message_tensor(self._ctx)
        while _transfer_unless_worker_lost(post_recv, message, worker, self._control_group, _CONTROL_TAG):
            self._events.put((worker, _WorkerEvent(int(message.item()))))

    def _serve(self) -> None:
        """Handle one event at a time. No other task changes the server's state, so it needs no lock."""
        all_workers = set(range(self._ctx.num_workers))
        while True:
            worker, event = self._events.get()
            if event == _WorkerEvent.PUSHED:
                self._active.add(worker)
                self._waiting.append(worker)
                self._drop_stale_gradients()
            else:
                self._mark_worker_inactive(worker, event)

            # Any event can allow an update, because fewer active workers also means fewer gradients to wait for.
            self._apply_ready_updates()

            if not self._active:  # All have paused or stopped. Those that paused will resume together.
                self._end_step()
                self._active = all_workers - self._finishing - self._departed
            if event == _WorkerEvent.PAUSED:
                ack = _control_message_tensor(self._ctx)
                _transfer_unless_worker_lost(post_send, ack, worker, self._control_group, _ACK_TAG)
            if self._finishing | self._departed == all_workers:  # The model is final.
                for finished in sorted(self._finishing):
                    self._reply(finished)
                self._finishing.clear()

    def _apply_ready_updates(self) -> None:
        while True:
            workers = self._workers_for_next_update()
            if not workers:
                return
            self._apply_worker_gradients(workers)
            self._drop_stale_gradients()  # The update has aged the gradients that still wait.

    def _mark_worker_inactive(self, worker: int, event: _WorkerEvent) -> None:
        """Stop expecting gradients from a worker that paused, finished, left or was lost."""
        self._active.discard(worker)
        if event == _WorkerEvent.FINISHED:
            self._finishing.add(worker)
        elif event in (_WorkerEvent.LEFT, _WorkerEvent.LOST):
            self._departed.add(worker)
            self._finishing.discard(worker)
            if worker in self._waiting and event == _WorkerEvent.LOST:
                self._active.add(worker)  # Its last push is still used, but gets no reply.

    def _staleness(self, worker: int) -> int:
        return self._version - self._worker_versions[worker]

    def _drop_stale_gradients(self) -> None:
        """Discard queued gradients that are more than `max_staleness` updates old, and reply to their workers.

        With `on_stale="block"`, this happens only after a worker has paused.
        """
        bound = self._config.max_staleness
        if bound is None:
            return
        too_stale = [worker for worker in self._waiting if self._staleness(worker) > bound]
        for worker in too_stale:
            self._log_staleness_and_reply(worker, self._dropped_staleness, self._staleness(worker))

    def _workers_for_next_update(self) -> list[int]:
        """Return the sorted workers whose gradients form the next update, or `[]` if it must wait."""
        size = min(self._config.grads_per_update, len(self._active))
        if size == 0 or len(self._waiting) < size:
            return []
        oldest = sorted(self._waiting, key=lambda worker: self._worker_versions[worker])[:size]
        if not self._keeps_staleness_bound(oldest):
            return []
        return sorted(oldest)  # Rank order makes the sum independent of the order of arrival.

    def _keeps_staleness_bound(self, group: Sequence[int]) -> bool:
        """Return whether applying the gradients of the workers `group` lets all others stay within `max_staleness`."""
        config = self._config
        if config.on_stale != "block" or config.max_staleness is None:
            return True
        if len(self._waiting) == len(self._active):  # No further gradient can arrive, so waiting would deadlock.
            return True

        # A worker's slack is the number of updates after this one that may still use its gradient.
        slacks = []
        for worker in self._active.difference(group):
            slack = config.max_staleness - self._staleness(worker)
            if slack >= 0:  # Otherwise its deadline has already passed.
                slacks.append(slack)
        # Earliest deadline first: each update has room for `grads_per_update` gradients.
        slacks.sort()
        return all(position < config.grads_per_update * slack for position, slack in enumerate(slacks))

    def _apply_worker_gradients(self, group: Sequence[int]) -> None:
        self._begin_step()
        stalenesses = [self._staleness(worker) for worker in group]
        gradient = self._optimizer.gradient
        gradient.copy_(self._pushed_gradients[group[0]])
        for worker in group[1:]:
            gradient.add_(self._pushed_gradients[worker])
        # The workers scaled their gradients for a full group. Keep the sum a mean if fewer are active.
        if len(group) < self._config.grads_per_update:
            gradient.mul_(self._config.grads_per_update / len(group))
        if self._optimizer.apply(stalenesses):
            self._version += 1
        for worker, staleness in zip(group, stalenesses, strict=True):
            self._log_staleness_and_reply(worker, self._used_staleness, staleness)

    def _log_staleness_and_reply(self, worker: int, log: list[int], staleness: int) -> None:
        """Finish handling a worker's gradient: append its staleness to `log` and send back the current parameters."""
        self._begin_step()
        log.append(staleness)
        self._gradients_since_lr_step += 1
        # The schedule counts global batches, not updates, so that it runs at the same pace as under `ddp`.
        gradients_per_step = self._ctx.num_workers
        if self._config.grads_per_update == self._ctx.num_workers:  # in lockstep, nobody replaces a lost worker
            gradients_per_step -= len(self._departed)
        if self._gradients_since_lr_step >= gradients_per_step:
            self._gradients_since_lr_step = 0
            self._optimizer.advance_lr_schedule()
        self._waiting.remove(worker)
        self._worker_versions[worker] = self._version  # Set before replying, so that a checkpoint sees the new version.
        if worker in self._departed:
            self._active.discard(worker)
        else:
            self._reply(worker)

    def _reply(self, worker: int) -> None:
        """Reply to a worker with the current model parameters."""
        if self._config.blocking:
            self._send(worker)
        else:
            self._replies[worker].copy_(self._flat)
            self._reply_queue.put(worker)

    def _send_replies(self) -> None:
        while True:
            self._send(self._reply_queue.get())

    def _send(self, worker: int) -> None:
        # A failure can be ignored here, because the receiving tasks report lost workers.
        _transfer_unless_worker_lost(post_send, self._replies[worker], worker, self._ctx.everyone, _PULL_TAG)

    def _begin_step(self) -> None:
        """Start a new step in the server's log if needed. A logged step covers one gradient per worker."""
        if len(self._used_staleness) + len(self._dropped_staleness) == self._ctx.num_workers:
            self._end_step()
        if not self._in_step:
            self._ctx.mark_step(self._step, "begin")
            self._in_step = True

    def _end_step(self) -> None:
        if not self._in_step:
            return
        fields = {"staleness": self._used_staleness}
        if self._dropped_staleness:
            fields["dropped"] = self._dropped_staleness
        self._ctx.mark_step(self._step, "end", **fields)
        self._used_staleness = []
        self._dropped_staleness = []
        self._in_step = False
        self._step += 1

    def state_dict(self) -> dict[str, Any]:
        return {
            "flat": self._flat,
            "optimizer": self._optimizer.state_dict(),
            "version": self._version,
            "versions": list(self._worker_versions),
            "step": self._step,
            "gradients_since_lr_step": self._gradients_since_lr_step,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._flat.copy_(state["flat"])
        self._optimizer.load_state_dict(state["optimizer"])
        self._version = state["version"]
        self._step = state["step"]
        self._gradients_since_lr_step = state["gradients_since_lr_step"]
        if len(state["versions"]) == len(self._worker_versions):
            self._worker_versions = list(state["versions"])
        else:  # The worker count changed: treat all as up to date.
            self._worker_versions = [self._version] * self._ctx.num_workers


def _transfer_unless_worker_lost(
    post: AsyncSendRecvFn, tensor: Tensor, worker: int, group: dist.ProcessGroup, tag: int
) -> bool:
    """Run a send or receive to completion. Return False if the worker is lost."""
    try:
        works = post(tensor, worker, group, tag)
    except RuntimeError:
        return False
    return _wait_unless_worker_lost(works)


def _wait_unless_worker_lost(works: Sequence[dist.Work]) -> bool:
    """Wait for `works`. Return False if there are none or the worker is lost.

    Simulated ranks raise other errors and never count as lost.
    """
    try:
        wait_all(works)
    except RuntimeError:
        return False
    return bool(works)


def _control_message_tensor(ctx: Context, code: int = 0) -> Tensor:
    """Return a one-element message that holds the control `code`. It has real data even in a run on meta tensors."""
    device = "cpu" if ctx.uses_meta_tensors else ctx.device
    return torch.full((1,), float(code), device=device)
