"""The time of a rank with a GPU: its program launches and goes on, its streams compute, and groups meet on them.

An operation on the GPU is priced when it runs and put on the current stream. A collective of NCCL is entered when the
current stream gets there, and holds up that stream, not the program; gloo's holds up the program. Where nothing is
computed although the program has launched it, the GPU stands still for others, which is what the log says.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat import READ_NUMBER
from geartrain.engines.simulated.compute import ChargeMode, Pacer, Prices
from geartrain.engines.simulated.core.streams import Streams
from geartrain.engines.simulated.fake_cuda import Devices, Report, as_host, install
from geartrain.engines.simulated.script.link import Link, here
from geartrain.perf.capture import accounting
from geartrain.perf.capture.op_cost import FREE, OpCosts
from geartrain.perf.compute.compute import Work

_COPY: Any = torch.ops.aten.copy_.default
_PRODUCTS = ("mm", "addmm", "bmm", "baddbmm", "mm.dtype")
_CONVOLUTIONS = ("convolution", "convolution_backward")


class Gpu:
    """What a rank's operations on its GPU take.

    Args:
        link: of the rank's main program.
        devices: what the script sees.
        costs, prices: of operations; without prices they take no time.
        pacer: how fast the GPU is now.
        mode: charges operations of the CPU's tensors, which stand for those of a device until the script turns to one.
    """

    def __init__(
        self,
        link: Link,
        devices: Devices,
        costs: OpCosts,
        prices: Prices | None,
        pacer: Pacer,
        mode: ChargeMode | None,
    ) -> None:
        self._link, self._costs, self._prices, self._pacer, self._mode = link, costs, prices, pacer, mode
        self.devices, self.streams = devices, Streams(link.activity, self._stood_still)
        self._tf32, self._in_tf32 = devices.capability >= (8, 0), dict[int, tuple[Work, Work]]()
        self.report: Report

    def install(self) -> None:
        """Let the calling process have it, before its program begins."""
        self.report = install(self.devices, self.streams, self.seen, self._turned_to)

    def _turned_to(self) -> None:
        if self._mode is not None:
            self._mode.resting = True

    def seen(self, op: Any, args: tuple[Any, ...], kwargs: dict[str, Any], result: Any) -> None:
        """An operation has run: charge it to the current stream."""
        if accounting.paused():
            return
        work = self._costs(op, args, kwargs, result)
        if work is not FREE:
            self.charge(self._allowed(op, work) if self._tf32 and work.dtype == "fp32" else work)
        if op is READ_NUMBER or torch.Tag.dynamic_output_shape in op.tags or (op is _COPY and _fetches(*args)):
            self.streams.stand(self.streams.end())  # the program needs numbers

    def charge(self, work: Work) -> None:
        """Put work on the current stream."""
        prices, streams, slowness = self._prices, self.streams, self._pacer.slowness
        self._link.activity.polls = 0
        if prices is None:
            return
        if not prices.queued:
            streams.launch(0.0, prices.of(work) * slowness)
            return
        for launch in prices.launches_of(work):
            done = streams.launch(launch.host, launch.device * slowness)
            if launch.blocks:
                streams.stand(done)

    def _stood_still(self, operation: int, begin: float, end: float) -> None:
        """Nothing was computed, because of an operation of a group."""
        self._link.tell("stood", operation, begin, end)
        self._link.stood_still()

    def _allowed(self, op: Any, work: Work) -> Work:
        """The same work in TF32 where the script's switches let the GPU take it, and it can."""
        name = op._schema.name.removeprefix("aten::")
        products = name in _PRODUCTS and torch.backends.cuda.matmul.allow_tf32
        if not products and not (name in _CONVOLUTIONS and torch.backends.cudnn.allow_tf32):
            return work
        known = self._in_tf32.get(id(work))
        if known is None or known[0] is not work:
            known = self._in_tf32[id(work)] = (work, replace(work, dtype="tf32"))
        return known[1]

    # --- groups -------------------------------------------------------------------------------------------------------

    @contextmanager
    def on_stream(self) -> Iterator[None]:
        """What is told to the kernel inside happens when the current stream gets there; the program is not held up."""
        activity = here().activity
        now, activity.now = activity.now, self.streams.end()
        try:
            yield
        finally:
            activity.now = now

    def on_host(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """The same memory as tensors of the CPU."""
        return [as_host(tensor) for tensor in tensors]

    def hold(self, until: float, number: int, holds_program: bool) -> None:
        """The current stream, or the program too, goes on when an operation is done."""
        self.streams.wait(until, cause=number)
        if holds_program:
            self.streams.stand(until)

    def finish(self) -> str:
        """The program has ended; the run goes on until the GPU is done. What to tell of it, if the program used it."""
        self.streams.synchronize()
        return str(self.report) if self.report.used else ""


def _fetches(target: Tensor, source: Tensor, non_blocking: bool = False) -> bool:
    """Whether a copy brings numbers to the host, which waits for them."""
    return not non_blocking and target.get_device() < 0 <= source.get_device()
