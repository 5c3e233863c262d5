"""Refuses a training that cannot fit into this machine's memory, before it loads the model.

Every term is a lower bound, so a job that would fit is never refused. Activations are left out, because an elastic job
shrinks its micro-batches. A checkpoint needs no memory of its own: see `stage_state`.
"""

from __future__ import annotations

import torch

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.resource_limits import memory_capacity_bytes
from geartrain.common.tensor_trees import tensors_in
from geartrain.common.units import format_memory
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.initial_model import has_initial_model
from geartrain.core.task.large_model import min_replica_bytes
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.model_cache import cached_meta_model
from geartrain.strategies.local.local_sgd import LocalSGD

_MAX_STATE_COPIES = 8
"""If this many copies of the trained weights fit, the optimizer is not examined."""

_SMALLER_MODEL_ADVICE = "train adapters on a smaller base, as with lora_rank=16,frozen_dtype=nf4"


def check_replica_fits_gpu(task: Task) -> None:
    """Raise `ConfigurationError` if the weights alone exceed the memory of this elastic node's GPU."""
    available = torch.cuda.get_device_properties(torch.device("cuda")).total_memory
    required = min_replica_bytes(task)
    if required > available:
        raise ConfigurationError(
            "the model does not fit on this node, and every node of an elastic job holds all of it: its weights take "
            "{}, and the device has {}\n  {}, or start the nodes with torchrun and {}",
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
    if isinstance(strategy, LocalSGD) and not is_alone:
        parts[f"the state of {strategy.name}"] = strategy.min_host_bytes(trained, device)
    if device != "cuda":  # Apple's GPUs share the host's memory
        parts["weights"] = weight_bytes
        may_be_short = workers * (sum(parts.values()) + _MAX_STATE_COPIES * trained_bytes) > capacity
        if may_be_short and _steps_whole_optimizer(strategy):
            parts |= _update_bytes(task)
    parts = {name: workers * size for name, size in parts.items() if size}
    if saves_model and 2 * trained_bytes > sum(parts.values()):
        parts = {"the final weights": trained_bytes, "the model that saves them": trained_bytes}
    if sum(parts.values()) > capacity:
        raise ConfigurationError(
            "this training needs at least {} of host memory, and this machine has {} for it\n  {} worker(s) need {}\n"
            "  free some memory, {}, or split the model over more machines with torchrun and {}",
            format_memory(sum(parts.values())),
            format_memory(capacity),
            workers,
            ", ".join(f"{format_memory(size)} for {name}" for name, size in parts.items()),
            _SMALLER_MODEL_ADVICE,
            Option("strategy", "fsdp"),
        )


def _steps_whole_optimizer(strategy: Strategy) -> bool:
    """Return whether each worker is known to hold all of the task's optimizer. Others shard, move or replace it."""
    if isinstance(strategy, LocalSGD):
        return strategy.inner_optimizer == "task"
    return strategy.name in ("single", "ddp", "auto") and strategy.optimizer_split_granularity is None


def _update_bytes(task: Task) -> dict[str, int]:
    """Return the bytes of a worker's gradients and optimizer state, from a step on the meta device."""
    model = build_meta_model(task)
    if not all(parameter.is_meta for parameter in model.parameters()):
        return {}
    sparse = {module.weight for module in model.modules() if getattr(module, "sparse", False) is True}
    try:
        optimizer = task.build_optimizer(model)
        parameters = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
        parameters = [parameter for parameter in parameters if parameter not in sparse]
        for parameter in parameters:
            parameter.grad = torch.empty_like(parameter)
        optimizer.step()
    except Exception:  # it needs real values
        return {}
    state = tensors_in([dict(values) for values in optimizer.state.values()])
    return {"gradients": sum(p.nbytes for p in parameters), "the optimizer": sum(tensor.nbytes for tensor in state)}
