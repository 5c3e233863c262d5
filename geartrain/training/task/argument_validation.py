"""Validation of the arguments of `Task`."""

from __future__ import annotations

import inspect
import reprlib
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import nn

from geartrain.common.errors import TaskError


def _is_function_with_arity(value: Any, num_args: int) -> bool:
    if not callable(value) or isinstance(value, nn.Module):
        return False
    if isinstance(value, type) and issubclass(value, torch.optim.Optimizer):  # takes parameters, not a model
        return False
    try:
        inspect.signature(value).bind(*range(num_args))
    except TypeError:
        return False
    except ValueError:  # some built-in functions have no signature
        pass
    return True


def _is_string_collection(value: Any) -> bool:
    return isinstance(value, Collection) and not isinstance(value, str) and all(isinstance(v, str) for v in value)


_ValidationRule = tuple[Callable[[Any], bool], str]
_BOOLEAN_ARGUMENT_RULE: _ValidationRule = (lambda v: isinstance(v, bool), "True or False")
_REQUIRED_ARGUMENT_RULES: dict[str, _ValidationRule] = {
    "model": (
        lambda v: _is_function_with_arity(v, 0),
        "a function that returns a new model, like lambda: copy.deepcopy(model)",
    ),
    "loss": (lambda v: _is_function_with_arity(v, 2), "a function (model, batch) -> mean loss"),
    "optimizer": (lambda v: _is_function_with_arity(v, 1), "a function like lambda model: AdamW(model.parameters())"),
    "loader_workers": (lambda v: type(v) is int and v >= 0, "an integer of 0 or more"),
    "eval_batch_size": (lambda v: type(v) is int and v >= 1, "an integer of 1 or more"),
    "lower_is_better": (_is_string_collection, "a list of metric names"),
    "shuffle": _BOOLEAN_ARGUMENT_RULE,
    "sync_batch_norm": _BOOLEAN_ARGUMENT_RULE,
    "static_graph": _BOOLEAN_ARGUMENT_RULE,
}
_OPTIONAL_ARGUMENT_RULES: dict[str, _ValidationRule] = {
    "metrics": (lambda v: _is_function_with_arity(v, 2), "a function (model, batch) -> {name: value}"),
    "lr_scheduler": (lambda v: _is_function_with_arity(v, 1), "a function (optimizer) -> LRScheduler"),
    "collate_fn": (callable, "a function (list of samples) -> batch"),
    "split_batch": (lambda v: _is_function_with_arity(v, 3), "a function (batch, start, stop) -> batch"),
    "max_grad_norm": (lambda v: isinstance(v, int | float) and v is not True and v > 0, "a positive number, or None"),
    "autocast": (lambda v: v in (torch.bfloat16, torch.float16), "torch.bfloat16, torch.float16 or None"),
    "split_points": (_is_string_collection, "a list of submodule names"),
    "name": (lambda v: isinstance(v, str) and bool(v), "a non-empty string"),
}


def check_task_arguments(arguments: Mapping[str, Any]) -> None:
    """Raise a `TaskError` that names the first invalid argument and what it should be."""
    for name, (is_valid, expected) in (_REQUIRED_ARGUMENT_RULES | _OPTIONAL_ARGUMENT_RULES).items():
        value = arguments[name]
        if not (is_valid(value) or (value is None and name in _OPTIONAL_ARGUMENT_RULES)):
            raise TaskError(f"Task: {name} is {_describe_value(value)}; give {expected}")
    if arguments["metrics"] is not None and arguments["eval_data"] is None:
        raise TaskError("Task: metrics is given without eval_data; pass the dataset to compute them on")


def _describe_value(value: Any) -> str:
    if inspect.isfunction(value):
        return f"a function of ({', '.join(inspect.signature(value).parameters)})"
    if isinstance(value, type):
        return f"the class {value.__name__}"
    if isinstance(value, str | int | float | list | torch.dtype | None):
        return reprlib.repr(value)
    return f"an instance of {type(value).__name__}"
