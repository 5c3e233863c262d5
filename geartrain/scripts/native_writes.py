"""Watches the functions that write files in native code, which raises no audit event."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import Any

import torch


def watch_exports(before_write: Callable[[str], None]) -> None:
    """Permanently make TorchScript and `torch.export` call `before_write` with each path that they save to."""
    jit: Any = torch.jit
    for owner in (jit.ScriptModule, jit.RecursiveScriptModule, jit.ScriptFunction, torch.export):
        watch_writer(owner, "save", before_write)


def watch_writer(owner: Any, name: str, before_write: Callable[[str], None]) -> None:
    """Permanently patch a function whose second argument is a file, so that a path goes to `before_write` first."""
    write = getattr(owner, name)

    @functools.wraps(write)
    def watched_write(*args: Any, **kwargs: Any) -> Any:
        target = args[1] if len(args) > 1 else kwargs.get("f", kwargs.get("filename"))
        if isinstance(target, str | bytes | os.PathLike):
            before_write(os.fsdecode(target))
        return write(*args, **kwargs)

    setattr(owner, name, watched_write)
