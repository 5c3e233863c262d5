"""Builds a task's model without allocating its weights."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from geartrain.core.task.definition import Task


def build_meta_model(task: Task, seed: int = 0) -> nn.Module:
    """Build a task's model on the meta device.

    If its constructors read tensor values, it is built with real tensors and uses the memory they need.
    """
    try:
        with torch.device("meta"), SkipInitMode():
            return task.build_model(seed)
    except Exception:  # an error unrelated to meta tensors is raised again
        return task.build_model(seed)


class SkipInitMode(TorchFunctionMode):
    """Skips `nn.init` calls, which have no effect on meta tensors but can take seconds."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__module__", None) == nn.init.__name__:
            return args[0] if args else kwargs["tensor"]
        return func(*args, **(kwargs or {}))
