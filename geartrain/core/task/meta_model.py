"""Builds a task's model without allocating its weights."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from geartrain.core.task.definition import Task
from geartrain.core.task.initial_model import copyable_initial_model, free_initial_model, initial_model, kept_seed


def build_meta_model(task: Task, seed: int = 0) -> nn.Module:
    """Build a task's model on the meta device.

    If its constructors read tensor values, as `from_pretrained` does, it is built with real tensors and uses the memory
    they need. Within `keep_initial_model`, that happens once, and the result is a copy of its structure.
    """
    if (kept := copyable_initial_model(task)) is not None:
        with suppress(Exception):
            return _copy_without_values(kept)
    try:
        with torch.device("meta"), SkipInitMode():
            return task.build_model(seed)
    except Exception:  # an error unrelated to meta tensors is raised again
        pass
    if (seed_of_run := kept_seed()) is not None:
        model = initial_model(task, seed_of_run)
        with suppress(Exception):  # it may hold something that cannot be copied
            return _copy_without_values(model)
        del model
        free_initial_model()
    return task.build_model(seed)


def _copy_without_values(model: nn.Module) -> nn.Module:
    replacements: dict[int, Any] = {}
    for buffer in model.buffers():
        replacements[id(buffer)] = buffer.detach().to("meta")
    for parameter in model.parameters():
        values = torch.empty(parameter.shape, dtype=parameter.dtype, device="meta")
        replacements[id(parameter)] = nn.Parameter(values, parameter.requires_grad)
        vars(replacements[id(parameter)]).update(vars(parameter))  # an optimizer function may read such marks
    return copy.deepcopy(model, replacements)


class SkipInitMode(TorchFunctionMode):
    """Skips `nn.init` calls, which have no effect on meta tensors but can take seconds."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__module__", None) == nn.init.__name__:
            return args[0] if args else kwargs["tensor"]
        return func(*args, **(kwargs or {}))
