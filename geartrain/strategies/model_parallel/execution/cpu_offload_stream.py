"""Runs host-device copies and CPU work in the background, so that they overlap with a device's compute."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from geartrain.common.compute_accounting import add_simulated_op_time, is_op_timing_active, untimed
from geartrain.common.op_cost import OpCost, host_device_copy_cost
from geartrain.core.context import Context


class CpuOffloadStream:
    """A background task that runs jobs in order. Each `start` method returns a function that waits for the result."""

    def __init__(self, ctx: Context, name: str) -> None:
        self._ctx = ctx
        self._jobs = ctx.queue()
        self._num_threads = torch.get_num_threads()
        self._cuda_stream = torch.cuda.Stream(ctx.device) if ctx.has_own_gpu else None
        ctx.spawn(self._run_jobs, name, daemon=True)

    def _run_jobs(self) -> None:
        torch.set_num_threads(self._num_threads)
        while True:
            job = self._jobs.get()
            if job is None:
                return
            function, result = job
            result.put(function())
            del job, function, result  # they may hold large tensors

    def start_job(self, function: Callable[[], Any]) -> Callable[[], Any]:
        """Call `function` in the background."""
        result = self._ctx.queue()
        self._jobs.put((function, result))
        return cache(result.get)  # a second wait would otherwise block forever

    def start_simulated_op(self, cost: OpCost) -> Callable[[], Any]:
        """Occupy the stream for the estimated time of `cost`. This does nothing on a real device."""
        if self._cuda_stream is not None or not is_op_timing_active():
            return lambda: None
        return self.start_job(lambda: add_simulated_op_time(cost))

    def start_copy_to_device(self, tensors: Sequence[Tensor]) -> Callable[[], list[Tensor]]:
        """Copy host tensors to the device. Do not modify them until the copies have arrived."""
        wait = self.start_job(lambda: self._copy_to_device(tensors))

        def wait_for_copies() -> list[Tensor]:
            copies: list[Tensor] = wait()
            if self._cuda_stream is not None:
                # The copies belong to the side stream, whose next copy could otherwise reuse their memory too early.
                for tensor in copies:
                    tensor.record_stream(torch.cuda.current_stream())
            return copies

        return wait_for_copies

    def _copy_to_device(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        if self._cuda_stream is not None:
            with torch.cuda.stream(self._cuda_stream):
                return [tensor.detach().to(self._ctx.device) for tensor in tensors]  # blocks only this thread
        add_simulated_op_time(host_device_copy_cost(sum(tensor.nbytes for tensor in tensors)))
        with untimed():
            return [tensor.detach().to(self._ctx.device, copy=True) for tensor in tensors]

    def start_job_after_kernels(self, function: Callable[[], Any]) -> Callable[[], Any]:
        """Call `function` in the background, on a CUDA stream that waits for the kernels launched so far."""
        if self._cuda_stream is None:
            return self.start_job(function)
        self._cuda_stream.wait_stream(torch.cuda.current_stream())

        def run_on_stream() -> Any:
            with torch.cuda.stream(self._cuda_stream):
                return function()

        return self.start_job(run_on_stream)

    def close(self) -> None:
        """End the background task after its remaining jobs."""
        self._jobs.put(None)
