"""Refuses a training that cannot fit into this machine's memory, before it loads the model.

Every term is a lower bound, so a job that would fit is never refused. Activations are left out, because an elastic job
shrinks its micro-batches. A checkpoint needs no memory of its own: see `stage_state`.
"""

from __future__ import annotations

from functools import partial

import torch

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.resource_limits import MAX_STATE_COPIES, memory_capacity_bytes
from geartrain.common.units import format_memory
from geartrain.core.host_memory_check import (
    KeepsModelCopies,
    check_parts_fit,
    optimizer_state_bytes,
    sparse_parameters,
    steps_whole_optimizer,
)
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.initial_model import has_initial_model
from geartrain.core.task.large_model import min_replica_bytes
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.model_cache import cached_meta_model

_SMALLER_MODEL_ADVICE = "train adapters on a smaller base, as with lora_rank=16,frozen_dtype=nf4"


def check_replica_fits_gpu(task: Task) -> None:
    """Raise `ConfigurationError` if the weights alone exceed the memory of this elastic node's GPU."""
    available = torch.cuda.get_device_properties(torch.device("cuda")).total_memory
    required = min_replica_bytes(task)
    if required > available:
        raise ConfigurationError(
            "the model does not fit on this node, and every node of an elastic job holds all of it: its weights take "
            "{}, and the device has {}\n  {}, or split it with `geartrain train --pool` and {}",
            format_memory(required),
            format_memory(available),
            _SMALLER_MODEL_ADVICE,
            Option("strategy", "pipeline"),
        )


def check_host_memory(
    task: Task, strategy: Strategy, device: str, *, workers: int, is_alone: bool, saves_model: bool
) -> None:
    """Raise `ConfigurationError` if this machine lacks the memory for `workers` workers that hold the whole model.

    Args:
        is_alone: Whether the job has only one worker for good, so that the strategy may need no state.
        saves_model: Whether this machine assembles the final model.
    """
    model = cached_meta_model(task)
    trained = [p for p in model.parameters() if p.requires_grad and p.layout is torch.strided]
    trained_bytes = sum(parameter.nbytes for parameter in trained)
    weight_bytes = min_replica_bytes(task, model)
    capacity = memory_capacity_bytes()
    if capacity is None:
        return
    if has_initial_model():  # it already takes a part of the memory
        capacity += weight_bytes

    parts = {}
    if isinstance(strategy, KeepsModelCopies) and not is_alone:
        parts[f"the state of {strategy.name}"] = strategy.min_host_bytes(trained, device)
    if device != "cuda":  # Apple's GPUs share the host's memory
        parts["weights"] = weight_bytes
        may_be_short = workers * (sum(parts.values()) + MAX_STATE_COPIES * trained_bytes) > capacity
        if may_be_short and steps_whole_optimizer(strategy):
            parts |= _update_bytes(task)
    parts = {name: workers * size for name, size in parts.items() if size}
    if saves_model and 2 * trained_bytes > sum(parts.values()):
        parts = {"the final weights": trained_bytes, "the model that saves them": trained_bytes}
    advice = _SMALLER_MODEL_ADVICE + ", or split the model over more machines with `geartrain train --pool` and {}"
    check_parts_fit(parts, capacity, workers, advice, Option("strategy", "pipeline"))


def _update_bytes(task: Task) -> dict[str, int]:
    """Return the bytes of a worker's gradients and optimizer state, from a step on the meta device."""
    model = build_meta_model(task)
    if not all(parameter.is_meta for parameter in model.parameters()):
        return {}
    state = optimizer_state_bytes(partial(task.build_optimizer, model), sparse_parameters(model))
    return {"gradients": sum(parameter.nbytes for parameter in state), "the optimizer": sum(state.values())}
