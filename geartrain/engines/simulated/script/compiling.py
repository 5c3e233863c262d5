"""`torch.compile` in a simulated rank: compiling takes no virtual time, and what compiled code runs is charged."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

from geartrain.common.torch_compat.compiler import Parameter, compiler_changes
from geartrain.engines.simulated.fake_cuda.imports import when_imported
from geartrain.engines.simulated.script.clock import Clock
from geartrain.perf.capture import accounting
from geartrain.perf.capture.fused_cost import work_of_fused


def let_compile(clock: Clock | None) -> None:
    """Prepare this process, a rank, for programs that compile.

    Args:
        clock: of the rank; None where clocks are real anyway.
    """

    @contextmanager
    def compiling() -> Iterator[None]:
        with accounting.uncharged(), clock.in_real_time() if clock else nullcontext():
            yield

    def ran(parameters: Sequence[Parameter], arguments: Sequence[Any]) -> None:
        accounting.charge(work_of_fused(parameters, arguments))

    when_imported(compiler_changes(compiling, ran))
