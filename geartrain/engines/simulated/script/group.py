"""The process group of a rank that is a process of its own: it puts tensors into shared memory and tells the kernel."""

from __future__ import annotations

import sys
import threading
from collections.abc import Sequence
from contextlib import nullcontext
from datetime import timedelta
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.torch_compat import (
    Call,
    Forward,
    GroupRequest,
    Item,
    PythonGroup,
    at_end_of_backward,
    in_backward,
    reduce_op_name,
    register_backend,
    without_dispatch,
)
from geartrain.common.usercode.stack_frames import called_from, whole_numbers
from geartrain.engines.simulated import numerics
from geartrain.engines.simulated.script.backends import check_call, check_devices, check_tensor, device_types
from geartrain.engines.simulated.script.futures import ResultFuture, resolve_if_stuck
from geartrain.engines.simulated.script.gpu import Gpu
from geartrain.engines.simulated.script.link import Outcome, here, places_here
from geartrain.engines.simulated.script.memory import Packed

BACKEND = "geartrain-forked"
PATIENT = timedelta(minutes=10)
"""Timeouts from here on are defaults (NCCL's): a run that stands still for good is explained instead."""

_numbers = count()


class RemoteWork(dist.Work):
    """An operation under way.

    Args:
        gets: tensors that its result is written into: for each item of the call, in order.
        result: what `result()` gives.
        timeout: virtual time after which waiting for it fails; None waits for ever.
        gpu: where the tensors are on one; then waiting holds up its current stream.
        holds_program: whether waiting holds up the program, too.
    """

    def __init__(
        self,
        gets: Sequence[Sequence[Tensor]],
        result: list[Tensor],
        timeout: timedelta | None = None,
        gpu: Gpu | None = None,
        holds_program: bool = True,
    ) -> None:
        super().__init__()
        self._gets, self._result, self._timeout = gets, result, timeout
        self._gpu, self._holds_program, self._ended = gpu, holds_program, 0.0
        self.number = next(_numbers)
        self._done = False
        self._asking = threading.Lock()  # a future may be completed by another thread than the one that waits
        self._source = -1
        self._future: Any = None

    def wait(self, timeout: Any = None) -> bool:
        """Stand still, on the virtual clock, until the operation is done. Raises RuntimeError after the timeout."""
        with self._asking:
            if not self._done:
                limit = timeout or self._timeout
                try:
                    self._finish(self._ask(limit.total_seconds() if limit else None))
                except TimeoutError as error:
                    raise RuntimeError(str(error)) from None  # as gloo says it
            if self._gpu is not None:
                self._gpu.hold(self._ended, self.number, self._holds_program)
        return True

    def _ask(self, limit: float | None) -> Outcome:
        """Stand still until it is done."""
        with nullcontext() if self._gpu is None else self._gpu.on_stream():
            outcome: Outcome = here().ask("wait", self.number, limit, self._gpu is None)
            return outcome

    def is_completed(self) -> bool:
        with self._asking:
            if not self._done:
                found = here().ask("poll", self.number)
                if found is not None:
                    self._finish(found)
        return self._done

    def is_success(self) -> bool:
        return self.is_completed()

    def exception(self) -> None:
        return None

    def synchronize(self) -> None:
        self.wait()

    def result(self) -> list[Tensor]:
        if not self._done:
            raise RuntimeError("the operation has no result before wait() has returned")
        return self._result

    def source_rank(self) -> int:
        """Group rank that a receive got its message from."""
        return self._source

    _source_rank = source_rank

    def get_future(self) -> Any:
        """A future of the result. Inside backward it stays unresolved until the end of backward (DDP waits there)."""
        if self._future is None:
            self._future = ResultFuture(self._resolve)
            if in_backward():
                at_end_of_backward(self._resolve)
                resolve_if_stuck(self._resolve, self._future)
            else:
                self._resolve()
        return self._future

    def _resolve(self) -> None:
        self.wait()
        if not self._future.done():
            self._future.set_result(self._result)

    def _finish(self, outcome: Outcome) -> None:
        self._done = True
        self._source, self._ended = outcome.source, outcome.ended
        if not outcome.results:
            return
        shared = here().shared
        with torch.no_grad(), without_dispatch():
            for position, packed in outcome.results.items():
                for got, source in zip(self._gets[position], packed, strict=True):
                    numerics.copy(got, shared.memory.view(source))
        shared.copied.append(self.number)


class RemoteGroup(PythonGroup):
    """One rank's handle on a group.

    Args:
        name, ranks: of the group; the ranks that give the same ones share it.
        group_rank: this rank's place in it.
        timeout: of its operations; long ones, as defaults are, never end.
    """

    def __init__(self, name: str, ranks: tuple[int, ...], group_rank: int, timeout: timedelta | None = None) -> None:
        super().__init__(group_rank, len(ranks))
        self._ranks, self._number = ranks, next(_numbers)
        self._timeout = timeout if timeout is not None and timeout < PATIENT else None
        self._backend = "gloo"
        here().tell("enter_group", self._number, name, ranks, group_rank)

    def asked_for(self, backend: str) -> None:
        """Follow the rules of the backend that the script asks for; gloo's ranks meet when the group is made."""
        self._backend = backend
        if "gloo" in backend:
            here().ask("join_group", self._number)

    @property
    def _device_types(self) -> list[torch.device]:
        return device_types(self._backend)

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout if timeout < PATIENT else None

    def launch(self, call: Call, forward: Forward) -> dist.Work:
        check_call(call, self._backend)
        link = here()
        if call.op is not None:
            call.op = reduce_op_name(call.op)
        result = [tensor for item in call.items for tensor in item.gets]
        gpu = self._gpu([*result, *(tensor for item in call.items for tensor in item.gives)])
        if gpu is not None:
            call.items = [Item(gpu.on_host(item.gives), gpu.on_host(item.gets)) for item in call.items]
        gets = [item.gets for item in call.items]
        holds = call.kind == "barrier" or "nccl" not in self._backend
        work = RemoteWork(gets, result, self._timeout, gpu, holds)
        with torch.no_grad(), without_dispatch():
            pack = _shape if call.kind == "broadcast" and call.root != self.group_rank else link.shared.region.pack
            items = [([pack(t) for t in item.gives], [_shape(t) for t in item.gets]) for item in call.items]
        what = self._number, work.number, call.kind, items, call.op, call.root
        frame = sys._getframe(1)
        joined = called_from(frame, "distributed", "algorithms", "join.py")
        with nullcontext() if gpu is None else gpu.on_stream():
            link.tell("launch", *what, (link.shared.steps, whole_numbers(frame), joined), place=places_here())
        return work

    def _gpu(self, tensors: Sequence[Tensor]) -> Gpu | None:
        """The GPU that tensors are on; a barrier of NCCL is on the GPU, too."""
        gpu = here().shared.gpu
        if gpu is not None and gpu.report.used:
            check_devices(tensors, self._backend)
        if gpu is None or not (any(tensor.is_cuda for tensor in tensors) or (not tensors and self._backend == "nccl")):
            return None
        return gpu

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        work: Any = self.barrier()
        limit = timeout or self._timeout
        if limit and (absent := here().ask("absent", work.number, limit.total_seconds())):
            shown = ", ".join(map(str, absent if wait_all_ranks else absent[:1]))
            raise RuntimeError(
                f"[Rank {self._ranks[self.group_rank]}]: {'Ranks' if ',' in shown else 'Rank'} {shown} failed to pass "
                f"monitoredBarrier in {int(limit.total_seconds() * 1000)} ms"
            )
        work.wait()

    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work:
        return self._post(tensor, True, destination, tag)

    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        return self._post(tensor, False, source, tag)

    def _post(self, tensor: Tensor, sends: bool, peer: int | None, tag: int) -> RemoteWork:
        check_tensor("send" if sends else "recv", tensor)
        gpu, link = self._gpu([tensor]), here()
        (data,) = (tensor,) if gpu is None else gpu.on_host([tensor])
        work = RemoteWork([] if sends else [[data]], [tensor], self._timeout, gpu, "nccl" not in self._backend)
        with torch.no_grad(), without_dispatch():
            packed = link.shared.region.pack(data) if sends else _shape(data)
        tag = 0 if "gloo" not in self._backend else tag  # NCCL has no tags: messages of a pair match in order
        with nullcontext() if gpu is None else gpu.on_stream():
            link.tell("post", self._number, work.number, packed, sends, peer, tag, place=places_here())
        return work


def _shape(tensor: Tensor) -> Packed:
    return Packed(None, tuple(tensor.shape), tensor.dtype)


def _create(request: GroupRequest) -> RemoteGroup:
    return RemoteGroup(request.name, request.ranks, request.group_rank, request.timeout)


register_backend(BACKEND, _create)
