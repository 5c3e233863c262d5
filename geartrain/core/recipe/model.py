"""The model's part of the recipe fingerprint."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from geartrain.common.recipe import Observation, Recipe, shortened, text_checksum
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.model.projection import project
from geartrain.core.recipe.probe import probing
from geartrain.core.task.definition import Task
from geartrain.core.task.fingerprint import fingerprint
from geartrain.core.task.rng import fork_rng

_MAX_PARTS = 6
_WRAPPER_NAMES = ("_orig_mod", "_checkpoint_wrapped_module")  # of torch.compile and activation checkpointing
_MIN_TOLERANCE = 1e-5  # relative; processors draw slightly different random weights from one seed
_LOSS_TOLERANCE = 0.01
_GRADIENT_TOLERANCE = 0.05


def describe_structure(model: nn.Module) -> Recipe:
    """Describe the names and shapes of the parameters, which of them are frozen, and the activation and dropout."""
    recipe: Recipe = {}
    for part, parameters in _group_by_prefix(_named_parameters(model)).items():
        shapes = {}
        for name, parameter in parameters.items():
            shapes[name] = str(list(parameter.shape))
            if not parameter.requires_grad:
                shapes[name] += " frozen"
        if part in shapes:
            recipe[f"model's {part}"] = shapes[part]
            continue
        total = sum(parameter.numel() for parameter in parameters.values())
        frozen = sum(parameter.numel() for parameter in parameters.values() if not parameter.requires_grad)
        recipe[f"model's {part}"] = f"{total:,} values, {frozen:,} frozen ({text_checksum(str(shapes))})"

    # The classes of other layers may depend on the device, as those of fused kernels do.
    layers = Counter[str]()
    for module in model.modules():
        if isinstance(module, nn.MultiheadAttention):
            layers[f"MultiheadAttention({module.num_heads})"] += 1
        elif type(module).__module__ == nn.Dropout.__module__:
            layers[f"{type(module).__name__}({module.p:g})"] += 1
        elif type(module).__module__ in (nn.ReLU.__module__, nn.MaxPool2d.__module__):
            layers[type(module).__name__] += 1
    if layers:
        recipe["model's layer types"] = shortened(", ".join(f"{count} {name}" for name, count in layers.items()))
    return recipe


def describe_frozen_weights(model: nn.Module) -> Recipe:
    """Describe the values of the frozen parameters. Those of the others are copied from one worker to all."""
    frozen = {}
    for name, parameter in _named_parameters(model).items():
        shard = local_tensor(parameter)
        if not parameter.requires_grad and is_plain_tensor(shard):
            frozen[name] = shard
    recipe: Recipe = {}
    for part, shards in _group_by_prefix(frozen).items():
        size = sum(shard.numel() for shard in shards.values())
        observation = observe_tensors(shards.values(), inputs=str(size))
        if observation is not None:
            recipe[f"checksum of the frozen {part}"] = observation
    return recipe


def observe_tensors(
    tensors: Iterable[Tensor], *, inputs: str = "", tolerance: float = _MIN_TOLERANCE
) -> Observation | None:
    """Return an observation that a cast to another precision does not change, or None if a value is not finite.

    Args:
        tolerance: The least one, relative to the norm of the tensors.
    """
    projection = project(tensors)
    if not projection.is_finite:
        return None
    # Rounding moves the values by about a fifth of epsilon, so this is seven standard deviations.
    tolerance = max(1.5 * projection.epsilon, tolerance) * projection.norm
    values = tuple(float(f"{value:.7g}") for value in projection.values)
    return Observation(values, float(f"{tolerance:.2g}"), inputs)


def is_plain_tensor(tensor: Tensor) -> bool:
    """Return whether `tensor` has dense values that ordinary operators can read."""
    if type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return False
    return tensor.layout is torch.strided and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized)


def describe_first_loss(task: Task, model: nn.Module) -> Recipe:
    """Describe what a new model computes from two samples in eval mode, which shows changes to its code and the loss.

    The result is only compared between processes that have the same weights, samples and precision.
    """
    first: Recipe = {}
    second: Recipe = {}
    with probing("loss"):
        with fork_rng(0):
            first = _run_example(task, model)
        with fork_rng(1):
            second = _run_example(task, model)
    return {name: value for name, value in first.items() if value == second.get(name)}  # the others are random


def _run_example(task: Task, model: nn.Module) -> Recipe:
    dtypes = {str(task.autocast), torch.get_float32_matmul_precision()}

    def record_dtype(module: nn.Module, arguments: object, output: object) -> None:
        if isinstance(output, Tensor):
            dtypes.add(f"{output.dtype} {output.device.type}")

    batch = task.example_batch(2)
    checksums = [tensor_checksum(tensor) for tensor in (*model.parameters(), *model.buffers())]
    modes = {module: module.training for module in model.modules()}
    try:
        model.eval()
        with nn.modules.module.register_module_forward_hook(record_dtype), torch.enable_grad():
            loss = task.compute_loss(model, batch).mean
    finally:  # the task's other models may share a frozen module with this one
        for module, mode in modes.items():
            module.training = mode
    if not loss.isfinite():
        return {}
    inputs = text_checksum(f"{checksums} {fingerprint([batch.data])} {sorted(dtypes)}")
    tolerance = _LOSS_TOLERANCE * abs(loss.item()) + 1e-6
    recipe: Recipe = {"loss of the first samples": Observation((loss.item(),), tolerance, inputs)}
    # In 16 bits, the gradients of two samples differ too much between processors.
    if loss.requires_grad and not any("float16" in dtype for dtype in dtypes):
        model.zero_grad()
        loss.backward()
        gradients = [p.grad for p in model.parameters() if p.grad is not None and is_plain_tensor(p.grad)]
        observation = observe_tensors(gradients, inputs=inputs, tolerance=_GRADIENT_TOLERANCE)
        if observation is not None:
            recipe["checksum of the model's first gradient"] = observation
    return recipe


def _named_parameters(model: nn.Module) -> dict[str, Tensor]:
    parameters: dict[str, Tensor] = {}
    for name, parameter in model.named_parameters():
        path = [part for part in name.split(".") if part not in _WRAPPER_NAMES]
        parameters[".".join(path)] = parameter
    return parameters


def _group_by_prefix(tensors: Mapping[str, Tensor]) -> dict[str, dict[str, Tensor]]:
    """Group tensors by the longest prefixes of their names that give at most `_MAX_PARTS` groups."""
    max_depth = max((name.count(".") + 1 for name in tensors), default=1)
    for depth in range(max_depth, 0, -1):
        groups: dict[str, dict[str, Tensor]] = {}
        for name, tensor in tensors.items():
            prefix = ".".join(name.split(".")[:depth])
            groups.setdefault(prefix, {})[name] = tensor
        if len(groups) <= _MAX_PARTS:
            return groups
    return {"parameters": dict(tensors)}
