"""The hook through which `simulate` and `check` observe a script's saves."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from typing import Any, Literal

import torch

from geartrain.user_scripts.fake_cuda.import_hooks import patch_on_import

SaveKind = Literal["tensors", "program", "distributed", "asynchronous"]


@dataclass(frozen=True)
class Save:
    """A call that saves `state` to `target`: a path, an open file, or a buffer, as when a tensor is pickled.

    Attributes:
        kind: "tensors" for `torch.save` and safetensors, and "program" for TorchScript and `torch.export`. The others
            are the `save` and `async_save` of `torch.distributed.checkpoint`, which call `torch.save` in turn.
    """

    kind: SaveKind
    state: Any
    target: Any


SaveListener = Callable[[Save], AbstractContextManager[object] | None]
_listeners: list[SaveListener] = []


def observe_saves(listener: SaveListener) -> None:
    """Call `listener` before each save. It may return a context for the save, which encloses those of earlier ones."""
    if not _listeners:
        _install()
    _listeners.insert(0, listener)


def _install() -> None:
    def patch_safetensors(module: Any) -> None:
        module.save_file = _notifying(module.save_file, "tensors", "tensors", "filename")

    def patch_distributed_checkpoint(module: Any) -> None:
        module.save = _notifying(module.save, "distributed", "state_dict", "checkpoint_id")
        module.async_save = _notifying(module.async_save, "asynchronous", "state_dict", "checkpoint_id")

    torch.save = torch.serialization.save = _notifying(torch.save, "tensors", "obj", "f")
    jit: Any = torch.jit
    exporters: list[Any] = [jit.ScriptModule, jit.RecursiveScriptModule, jit.ScriptFunction, torch.export]
    for exporter in exporters:
        exporter.save = _notifying(exporter.save, "program", "ep", "f")
    patch_on_import(
        {"safetensors.torch": patch_safetensors, "torch.distributed.checkpoint": patch_distributed_checkpoint}
    )


def _notifying(write: Callable[..., Any], kind: SaveKind, state_name: str, target_name: str) -> Callable[..., Any]:
    @functools.wraps(write)
    def notify_and_write(*args: Any, **kwargs: Any) -> Any:
        state = args[0] if args else kwargs.pop(state_name)
        if kind == "distributed":  # collect it once, since that may communicate
            state = {key: item.state_dict() if hasattr(item, "state_dict") else item for key, item in state.items()}
        save = Save(kind, state, args[1] if len(args) > 1 else kwargs.get(target_name))
        with ExitStack() as stack:
            for listener in _listeners:
                if context := listener(save):
                    stack.enter_context(context)
            return write(state, *args[1:], **kwargs)

    return notify_and_write
