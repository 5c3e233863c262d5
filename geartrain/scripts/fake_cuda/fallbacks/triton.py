"""Triton kernels cannot run on the fake device: libraries are steered to their PyTorch code, and a launch raises."""

from __future__ import annotations

import sys
from typing import Any, NoReturn

from geartrain.common.errors import ScriptError
from geartrain.scripts.fake_cuda.fallbacks.usage import report_fallback
from geartrain.scripts.fake_cuda.unsupported import unsupported_message


def hide_triton_from_transformers(import_utils: Any) -> None:
    """Make Transformers' `is_triton_available` return False, so that libraries such as TRL use their PyTorch code."""

    def is_triton_available(*args: Any, **kwargs: Any) -> bool:
        library = sys._getframe(1).f_globals["__name__"].partition(".")[0]
        if library != "transformers":  # which asks even if it has no use for Triton
            report_fallback(f"{library}'s Triton kernels (timed unfused)")
        return False

    import_utils.is_triton_available = is_triton_available


def reject_triton_launches(triton: Any) -> None:
    """Make launching a Triton kernel raise `ScriptError` with the kernel's name and the script's line."""

    def raise_unsupported(kernel: Any, *args: Any, **kwargs: Any) -> NoReturn:
        action = f"launches the Triton kernel {getattr(kernel, 'base_fn', kernel.fn).__name__}"
        raise ScriptError(unsupported_message(action, "select an implementation in PyTorch's own operations"))

    triton.runtime.JITFunction.run = triton.runtime.Autotuner.run = raise_unsupported
