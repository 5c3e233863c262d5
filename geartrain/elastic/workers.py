"""The workers of one node, which are present in an elastic job or absent from it together."""

from __future__ import annotations

import itertools
import json
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.errors import RunError
from geartrain.common.job_record import ReplicaSummary, Report
from geartrain.common.torch_compat import ForwardingGroup
from geartrain.core.context import Context
from geartrain.elastic.presence import Activity

_BEAT_SECONDS = 0.2
_SILENCE_SECONDS = 2.0  # it adds to the time until other nodes give this one up; chosen
_MEETING_SECONDS = 120.0  # the other workers must first finish their passes; chosen
_INTERRUPTED = 2**62  # in place of a length
_INTERRUPTION_KEY = "geartrain/interruption"


class NodeWorkers:
    """Lets the workers of one node exchange small JSON values."""

    def __init__(self, ctx: Context) -> None:
        self.rank = ctx.rank
        self._ctx = ctx
        self._size = ctx.num_workers
        self._interruption: str | None = None
        self._group = ctx.group(range(self._size), gloo=True) if self._size > 1 else None

    def share(self, value: Any) -> list[Any]:
        """Return the value of each worker. Raises `RunError` once any has called `interrupt`."""
        if self._group is None:
            return [value]
        if self._interruption is not None:
            raise RunError("{}", self._interruption)
        text = bytearray(json.dumps(value).encode())
        longest = torch.tensor([len(text)], device="cpu")
        dist.all_reduce(longest, dist.ReduceOp.MAX, group=self._group)
        if longest == _INTERRUPTED:
            self._interruption = _shared_store(self._ctx).get(_INTERRUPTION_KEY).decode()
            raise RunError("{}", self._interruption)
        sent = torch.frombuffer(text.ljust(int(longest)), dtype=torch.uint8)
        gathered = [torch.empty_like(sent) for _ in range(self._size)]
        dist.all_gather(gathered, sent, group=self._group)
        return [json.loads(received.numpy().tobytes()) for received in gathered]

    def interrupt(self, reason: str) -> None:
        """Answer the other workers' next `share`, without waiting for it."""
        if self._interruption is not None:
            return
        self._interruption = f"worker {self.rank} has failed ({reason})"
        with suppress(RuntimeError):  # another worker has died, which `meet` finds out
            _shared_store(self._ctx).set(_INTERRUPTION_KEY, self._interruption)
            signal = torch.tensor([_INTERRUPTED], device="cpu")
            dist.all_reduce(signal, dist.ReduceOp.MAX, group=self._group, async_op=True)

    def meet(self, value: Any, are_all_alive: Callable[[], bool]) -> list[Any] | None:
        """See `ElasticNode.meet_workers`. Unlike a collective, this can give up."""
        keys = [f"{_INTERRUPTION_KEY}/{rank}" for rank in range(self._size)]
        deadline = time.monotonic() + _MEETING_SECONDS
        with suppress(RuntimeError):  # the store dies with the first worker
            store = _shared_store(self._ctx)
            store.set(keys[self.rank], json.dumps(value))
            while not store.check(keys):
                if time.monotonic() > deadline or not are_all_alive():
                    return None
                time.sleep(_BEAT_SECONDS)
            return [json.loads(text) for text in store.multi_get(keys)]
        return None


def _shared_store(ctx: Context) -> Any:
    group = ctx.workers.inner if isinstance(ctx.workers, ForwardingGroup) else ctx.workers
    return group.get_group_store()


def merge_reports(reports: Sequence[Report], shards: Sequence[int]) -> Report:
    """Return a node's report from those of its workers. A field that describes the whole node is the first worker's."""
    norms = [report.update_norm for report in reports if report.update_norm is not None]
    sums = defaultdict[str, float](float)
    for report in reports:
        for name, value in report.sums.items():
            sums[name] += value
    return reports[0].replace(
        sums=dict(sums),
        notes=tuple(note for report in reports for note in report.notes),
        is_delayed=any(report.is_delayed for report in reports),
        can_look_ahead=reports[0].can_look_ahead and all(report.can_look_ahead for report in reports),
        has_skipped=any(report.has_skipped for report in reports),
        has_omitted_update=any(report.has_omitted_update for report in reports),
        samples=sum(report.samples for report in reports),
        made_up_samples=sum(report.made_up_samples for report in reports),
        compute_seconds=max(report.compute_seconds for report in reports),
        loss_sum=sum(report.loss_sum for report in reports),
        loss_denominator=sum(report.loss_denominator for report in reports),
        losses=_merge_losses(reports),
        speed=min((report.speed for report in reports if report.speed is not None), default=None),
        has_overflow=any(report.has_overflow for report in reports),
        update_norm=math.hypot(*norms) if norms else None,
        is_result_finite=all(report.is_result_finite for report in reports),
        replica=_merge_replicas(reports, shards),
    )


def _merge_replicas(reports: Sequence[Report], shards: Sequence[int]) -> ReplicaSummary | None:
    """Sum over the shards, and average over the workers that hold the same one, so that a fault on any shows."""
    terms = []
    norm = 0.0
    epsilon = 0.0
    for report, shard in zip(reports, shards, strict=True):
        if report.replica is None:
            return None
        num_copies = shards.count(shard)
        terms.append([value / num_copies for value in report.replica.projections])
        norm = math.hypot(norm, report.replica.norm / math.sqrt(num_copies))
        epsilon = max(epsilon, report.replica.epsilon)
    projections = tuple(sum(values) for values in zip(*terms, strict=True))
    return ReplicaSummary(projections=projections, norm=norm, epsilon=epsilon)


def _merge_losses(reports: Sequence[Report]) -> tuple[tuple[int, float, float], ...]:
    loss_sums = defaultdict[int, float](float)
    denominators = defaultdict[int, float](float)
    for report in reports:
        for step, loss_sum, denominator in report.losses:
            loss_sums[step] += loss_sum
            denominators[step] += denominator
    return tuple((step, loss_sums[step], denominators[step]) for step in loss_sums)


class WorkerHeartbeats:
    """Tells each worker of a node whether the others run, and what they do, until it is closed. All must create one.

    A frozen worker blocks the others of its node, whose threads would go on assuring other nodes that it is alive.

    Attributes:
        activity: Set this to what this worker is doing.
        is_hanging: Set this to make this worker count as not running.
        aborted_group: The last name that any of the workers has passed to `report_abort`.
    """

    def __init__(self, ctx: Context, node_id: str) -> None:
        self._rank = ctx.rank
        self._keys = [f"geartrain/heartbeat/{node_id}/{rank}" for rank in range(ctx.num_workers)]
        self._abort_key = f"geartrain/aborted/{node_id}"
        self._own_abort = ""
        self.aborted_group = ""
        self.activity = Activity.COMPUTING
        self.is_hanging = False
        self._other_activities = [Activity.COMPUTING] * (ctx.num_workers - 1)
        self._heard = [time.monotonic()] * ctx.num_workers
        self._closed = threading.Event()
        self._thread = None
        if ctx.num_workers > 1:
            store = _shared_store(ctx).clone()  # a connection serves one thread at a time
            self._thread = threading.Thread(target=self._beat, args=(store,), name="worker heartbeats", daemon=True)
            self._thread.start()

    def are_all_alive(self) -> bool:
        """Return whether all workers have been heard lately. Any thread may call this."""
        if self.is_hanging:
            return False
        return self._thread is None or time.monotonic() - min(self._heard) < _SILENCE_SECONDS

    def node_activity(self) -> Activity:
        """Return what the node as a whole is doing. Any thread may call this."""
        activities = {self.activity, *self._other_activities}
        if Activity.BUSY in activities:
            return Activity.BUSY
        return Activity.WAITING if activities == {Activity.WAITING} else Activity.COMPUTING

    def report_abort(self, group_name: str) -> None:
        """Tell the other workers, which may be blocked in its exchange, that a group was aborted."""
        self._own_abort = group_name

    def close(self) -> None:
        self._closed.set()
        if self._thread is not None:
            self._thread.join(_SILENCE_SECONDS)  # a thread that wakes in native code would abort an exiting process

    def _beat(self, store: Any) -> None:
        with suppress(RuntimeError):  # without its store, the launch is about to end
            for key in self._keys:
                store.compare_set(key, "", f"0 {Activity.COMPUTING}")  # or reading it would block
            beats = store.multi_get(self._keys)
            counter = itertools.count(1)
            store.compare_set(self._abort_key, "", "none")
            reported = ""
            while not self._closed.is_set():
                if self._own_abort != reported:
                    reported = self._own_abort
                    store.set(self._abort_key, reported)
                self.aborted_group = store.get(self._abort_key).decode()
                if not self.is_hanging:
                    store.set(self._keys[self._rank], f"{next(counter)} {self.activity}")
                previous = beats
                beats = store.multi_get(self._keys)
                for rank, beat in enumerate(beats):
                    if beat != previous[rank]:
                        self._heard[rank] = time.monotonic()
                others = beats[: self._rank] + beats[self._rank + 1 :]
                self._other_activities = [Activity(bytes(beat).decode().split()[1]) for beat in others]
                self._closed.wait(_BEAT_SECONDS)
