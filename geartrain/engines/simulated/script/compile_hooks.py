"""Supports `torch.compile` in simulated ranks. Compiled code takes virtual time; compiling does not."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

from geartrain.common.torch_compat.compiler import KernelParameter, compiler_patches
from geartrain.engines.simulated.fake_cuda.import_hooks import patch_on_import
from geartrain.engines.simulated.script.clock import ScriptClock
from geartrain.perf.capture import accounting
from geartrain.perf.capture.fused_cost import fused_kernel_cost


def install_compile_hooks(clock: ScriptClock | None) -> None:
    """Install the `torch.compile` hooks in this rank's process.

    Args:
        clock: The rank's virtual clock, or None if it uses real time.
    """

    @contextmanager
    def compiling() -> Iterator[None]:
        with accounting.uncharged(), clock.in_real_time() if clock else nullcontext():
            yield

    def on_kernel_run(parameters: Sequence[KernelParameter], arguments: Sequence[Any]) -> None:
        accounting.charge(fused_kernel_cost(parameters, arguments))

    patch_on_import(compiler_patches(compiling, on_kernel_run))
