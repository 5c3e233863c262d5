"""User-defined workloads: `path/to/file.py:function`, where the function returns a `Model`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.common.tensor_trees import tensors_in
from geartrain.common.usercode.loader import load_user_function
from geartrain.simulator.capture.trace_errors import explain_trace_errors
from geartrain.simulator.models.tracing.traceable_model import Model as Model
from geartrain.simulator.models.tracing.traceable_model import trace_model
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.workload.spec import Workload

_EXPECTED_MODEL_HINT = (
    "a geartrain.Model(module=..., inputs=[...], loss=...), or a module with its inputs as `example_input_array`"
)


def user_workload(path: Path, function: str, options: WorkloadOptions | None = None, *, name: str = "") -> Workload:
    """Return the workload of the model created by a function in a Python file.

    The function runs on the meta device. If it needs tensor values, it is called again with real tensors.

    Args:
        path: Python file. It is executed once unless it changes.
        function: Name of the function, which receives the model-specific options as keywords. It returns a `Model`, or
            a module with an `example_input_array`, whose loss is then the mean of its outputs.
        options: Workload options.
        name: Workload name. Defaults to "path:function".

    Raises:
        TaskError: If the file, its return value or the model is unusable. If the model reads tensor values, the message
            names the line.
        UnknownNameError: If the file has no such function.
    """
    options = options or WorkloadOptions()
    reference = f"{path}:{function}"
    factory = load_user_function(path, function, "model", TaskError)
    model = as_model(_call_factory(factory, options, reference), reference)
    return trace_model(model, options, name=name or reference, source=str(path))


def _call_factory(factory: Callable[..., Any], options: WorkloadOptions, name: str) -> Any:
    try:
        with torch.device("meta"):
            return factory(**options.model_options)
    except (RuntimeError, NotImplementedError):  # its constructors read tensor values
        with explain_trace_errors(name):
            return factory(**options.model_options)
    except TypeError as error:
        arguments = ", ".join(f"{key}={value!r}" for key, value in options.model_options.items()) or "no arguments"
        raise TaskError(f"{name} cannot be called with {arguments}: {error}") from error


def as_model(value: Any, name: str) -> Model:
    """Convert a `Model` or a module with `example_input_array` to a `Model`, or raise `TaskError`."""
    if isinstance(value, Model):
        return value
    inputs = getattr(value, "example_input_array", None)
    if not isinstance(value, nn.Module) or inputs is None:
        raise TaskError(f"{name} returned {type(value).__name__}; expected {_EXPECTED_MODEL_HINT}")
    return Model(module=value, inputs=[inputs] if isinstance(inputs, Tensor) else list(inputs), loss=_mean_loss)


def _mean_loss(output: Any) -> Tensor:
    """Return a stand-in loss for a model that defines none: the sum of the means of its floating-point outputs."""
    means = [tensor.mean() for tensor in tensors_in(output) if tensor.is_floating_point()]
    return sum(means, torch.zeros((), device="meta"))
