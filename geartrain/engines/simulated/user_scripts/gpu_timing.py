"""GPU timing for a rank process: the host launches asynchronously, and streams run the work.

Each GPU operator is timed when it runs and queued on the current stream. An NCCL collective starts when the current
stream reaches it, and blocks that stream but not the host. A gloo collective blocks the host. Time in which launched
work cannot run is logged as waiting for other ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Protocol

import torch
from torch import Tensor

from geartrain.common.torch_compat import TENSOR_ITEM_OP
from geartrain.engines.simulated.discrete_event.cuda_streams import GpuTimeline
from geartrain.engines.simulated.discrete_event.scheduler import SimThread
from geartrain.engines.simulated.fake_cuda import FakeCudaReport, FakeGpuSpec, as_cpu_view, install
from geartrain.engines.simulated.fake_cuda.fallbacks.attention_cost import masked_attention_cost
from geartrain.engines.simulated.fake_cuda.graphs.capture import (
    capturable,
    graph_state,
)
from geartrain.engines.simulated.op_timing import ComputeSpeedSampler, OpTimeCache, OpTimingMode
from geartrain.engines.simulated.overlap_slowdown import OverlapSlowdown
from geartrain.perf.capture import compute_accounting
from geartrain.perf.capture.op_cost import ZERO_COST, OpCostCache
from geartrain.perf.compute.compute_models import OpCost

_COPY_OP: Any = torch.ops.aten.copy_.default
_MATMUL_OPS = ("mm", "addmm", "bmm", "baddbmm", "mm.dtype")
_CONVOLUTION_OPS = ("convolution", "convolution_backward")


class GpuClient(Protocol):
    """The part of `SchedulerClient` that a simulated GPU uses."""

    sim_thread: SimThread
    on_blocked: Callable[[], None]

    def send(self, verb: str, *arguments: Any) -> None: ...


class SimulatedGpu:
    """Simulates GPU timing for one rank by queuing each operator's estimated duration on its CUDA stream.

    Args:
        client: Scheduler client of the rank's main thread.
        get_client: Returns the scheduler client of the calling thread.
        devices: The GPUs visible to the script.
        costs, op_times: Operator costs and times. Without `op_times`, operators take no time.
        speed_sampler: Supplies the GPU's current slowdown.
        mode: Times CPU operators as device operators until the script first uses a GPU.
        overlap: Receives the intervals in which the GPU stalls.
    """

    def __init__(
        self,
        client: GpuClient,
        get_client: Callable[[], GpuClient],
        devices: FakeGpuSpec,
        costs: OpCostCache,
        op_times: OpTimeCache | None,
        speed_sampler: ComputeSpeedSampler,
        mode: OpTimingMode | None,
        overlap: OverlapSlowdown,
    ) -> None:
        self._client, self._costs, self._op_times, self._speed_sampler, self._mode = (
            client,
            costs,
            op_times,
            speed_sampler,
            mode,
        )
        self._get_client, self._overlap = get_client, overlap
        self.devices, self.streams = devices, GpuTimeline(client.sim_thread, self._on_stall)
        self._supports_tf32, self._tf32_costs = devices.capability >= (8, 0), dict[int, tuple[OpCost, OpCost]]()
        self.report: FakeCudaReport

    def install(self) -> None:
        """Install the fake CUDA device in this process, before the script starts."""
        self.report = install(self.devices, self.streams, self.on_op, self._on_first_use)

    def _on_first_use(self) -> None:
        if self._mode is not None:
            self._mode.suspended = True

    def on_op(self, op: Any, args: tuple[Any, ...], kwargs: dict[str, Any], result: Any) -> None:
        """Queue the estimated duration of an operator that has just run on the current simulated CUDA stream."""
        if compute_accounting.is_op_timing_paused():
            return
        op_cost = masked_attention_cost(op, args, kwargs, as_cpu_view) or self._costs(op, args, kwargs, result)
        if op_cost is not ZERO_COST:
            self.charge(self._apply_tf32(op, op_cost) if self._supports_tf32 and op_cost.dtype == "fp32" else op_cost)
        if (
            op is TENSOR_ITEM_OP
            or torch.Tag.dynamic_output_shape in op.tags
            or (op is _COPY_OP and _is_blocking_d2h(*args))
        ):
            self.streams.block_until(self.streams.end_time())  # the host needs the result

    @capturable
    def charge(self, op_cost: OpCost) -> None:
        """Queue an operator's estimated time on the current stream."""
        op_times, streams, slowdown = self._op_times, self.streams, self._speed_sampler.slowdown
        self._client.sim_thread.polls = 0
        if op_times is None:
            return
        if not op_times.queued:
            streams.launch(0.0, op_times.op_seconds(op_cost) * slowdown)
            return
        for launch in op_times.kernel_launches(op_cost):
            done = streams.launch(0.0 if graph_state.replaying else launch.host * slowdown, launch.device * slowdown)
            if launch.blocking:
                streams.block_until(done)

    def _on_stall(self, work_id: int, begin: float, end: float) -> None:
        """Report that the GPU stalled on a communication operation."""
        self._client.send("record_stall", work_id, begin, end)
        self._overlap.record_stall(begin, end)
        self._client.on_blocked()

    def _apply_tf32(self, op: Any, op_cost: OpCost) -> OpCost:
        """Return `op_cost` with dtype TF32 if the `allow_tf32` flags apply to `op`."""
        name = op._schema.name.removeprefix("aten::")
        tf32_matmul = name in _MATMUL_OPS and torch.backends.cuda.matmul.allow_tf32
        if not tf32_matmul and not (name in _CONVOLUTION_OPS and torch.backends.cudnn.allow_tf32):
            return op_cost
        cached = self._tf32_costs.get(id(op_cost))
        if cached is None or cached[0] is not op_cost:
            cached = self._tf32_costs[id(op_cost)] = (op_cost, replace(op_cost, dtype="tf32"))
        return cached[1]

    # --- groups -------------------------------------------------------------------------------------------------------

    @contextmanager
    def use_stream_time(self) -> Iterator[None]:
        """Within this context, start communication when the current CUDA stream finishes, without blocking the host."""
        thread = self._get_client().sim_thread
        now, thread.now = thread.now, self.streams.end_time()
        try:
            yield
        finally:
            thread.now = now

    def cpu_views(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return CPU tensors that share memory with `tensors`."""
        return [as_cpu_view(tensor) for tensor in tensors]

    def wait_for_work(self, until: float, work_id: int, blocks_host: bool) -> None:
        """Block the current stream, and optionally the host, until an operation completes."""
        self.streams.wait(until, cause=work_id)
        if blocks_host:
            self.streams.block_until(until)

    def finish(self) -> str:
        """Wait for the simulated GPU at program exit. Return a note saying which GPU was simulated, or "" if unused."""
        self.streams.synchronize()
        return str(self.report) if self.report.gpu_used else ""


def _is_blocking_d2h(target: Tensor, source: Tensor, non_blocking: bool = False) -> bool:
    """Return whether a copy is a blocking device-to-host transfer."""
    return not non_blocking and target.get_device() < 0 <= source.get_device()
