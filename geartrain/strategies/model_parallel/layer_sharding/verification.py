"""Numerical comparison of sharded modules with their unsharded originals."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from geartrain.common.tensor_trees import tensors_in
from geartrain.common.torch_compat import DispatchMode
from geartrain.core.task.dropout import DropoutDisabled
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import ModuleSplit, apply_splits, first_tensor_argument
from geartrain.strategies.model_parallel.layer_sharding.thread_ranks import run_ranks_as_threads
from geartrain.strategies.model_parallel.layer_sharding.verification_model import (
    VerificationModel,
    copy_arguments,
    copy_sharing_weights,
)

T = TypeVar("T")

_RELATIVE_TOLERANCE = 2e-3
"""Allowed relative error of a sharded module's results. Rounding gives about 1e-6, and wrong sharding about 1."""
_GRADIENT_NOISE_FLOOR = 1e-6
"""Allowed error relative to the block's largest gradient, for gradients that are zero up to rounding."""
_LOSS_TOLERANCE = 1e-4


class SplitMismatchError(Exception):
    """Raised when a sharded module fails, or its results differ from those of the original.

    Attributes:
        partial_parameters: Parameters whose gradients are right once summed over ranks, if nothing else is wrong.
    """

    def __init__(self, reason: str, partial_parameters: Sequence[str] = ()) -> None:
        super().__init__(reason)
        self.partial_parameters = tuple(partial_parameters)


@dataclass(frozen=True)
class _BlockOutputsAndGradients:
    outputs: list[Tensor]
    input_gradients: list[Tensor]
    gradients: dict[str, Tensor]
    buffers: dict[str, Tensor]


def verify_sharded_block(probe: VerificationModel, splits: Sequence[ModuleSplit], size: int) -> None:
    """Check that a module sharded over `size` ranks gives the original's outputs and input and parameter gradients.

    Raises:
        SplitMismatchError: If they differ from those of the unsplit module.
    """
    for block in probe.current_and_initial_modules(splits[0].module):
        _compare_sharded_block_with_original(probe, block, splits, size)


def _compare_sharded_block_with_original(
    probe: VerificationModel, block: nn.Module, splits: Sequence[ModuleSplit], size: int
) -> None:
    name = splits[0].module
    convention = splits[0].gradients
    relative = [replace(split, module="") for split in splits]

    def run(module: nn.Module) -> _BlockOutputsAndGradients:
        return _forward_backward(module, probe.recorded_arguments(name))

    (expected,) = _run_sharded_module_on_threads(probe, block, (), 1, run)
    ranks = _run_sharded_module_on_threads(probe, block, relative, size, run)
    for rank in ranks:
        if not _all_tensors_close(rank.outputs, expected.outputs):
            raise SplitMismatchError("its output changes")
        for key, buffer in expected.buffers.items():
            if not _tensors_close(rank.buffers[key], buffer):
                raise SplitMismatchError(f"its buffer {key} differs from that of the unsharded module")
    # Under "sum", only the gradients of parameters are partial.
    input_convention = "mean" if convention == "mean" else "complete"
    for index, gradient in enumerate(expected.input_gradients):
        parts = [rank.input_gradients[index] for rank in ranks]
        if not _rank_gradients_match(parts, gradient, input_convention):
            raise SplitMismatchError("the gradient of its input changes")
    _compare_parameter_gradients(ranks, expected, convention)


def _compare_parameter_gradients(
    ranks: list[_BlockOutputsAndGradients], expected: _BlockOutputsAndGradients, convention: str
) -> None:
    floor = _GRADIENT_NOISE_FLOOR * max((_norm(gradient) for gradient in expected.gradients.values()), default=0.0)
    partial = []
    for name, gradient in expected.gradients.items():
        parts = [rank.gradients[name] for rank in ranks]
        if _rank_gradients_match(parts, gradient, convention, floor):
            continue
        if not _rank_gradients_match(parts, gradient, "sum", floor):
            raise SplitMismatchError(f"the gradient of {name} changes")
        partial.append(name)
    if partial:
        raise SplitMismatchError(f"the gradient of {partial[0]} is incomplete", partial)


def verify_sharded_loss(probe: VerificationModel, splits: Sequence[ModuleSplit], size: int) -> None:
    """Check that the sharded model gives the original's loss, and that all ranks agree on it with dropout enabled.

    This catches what `verify_sharded_block` cannot see, such as a loss that reads activations from inside a block.

    Raises:
        SplitMismatchError: If the loss changes or differs between ranks.
    """

    @torch.no_grad()
    def run(model: nn.Module) -> tuple[float, float]:
        loss = probe.loss(model).item()
        if not probe.random:
            return loss, 0.0
        return loss, probe.loss(model.train()).item()

    results = _run_sharded_module_on_threads(probe, probe.model, splits, size, run)
    losses = [loss for loss, _ in results]
    with_dropout = [loss for _, loss in results]
    if not math.isclose(losses[0], probe.reference_loss, rel_tol=_LOSS_TOLERANCE, abs_tol=1e-7):
        raise SplitMismatchError(f"the loss changes from {probe.reference_loss:.6g} to {losses[0]:.6g}")
    # Ranks repeat the same arithmetic, so even a small auxiliary loss shows. GPU kernels may be nondeterministic.
    is_exact = probe.device.type == "cpu" and splits[0].gradients == "complete"
    tolerance = 0.0 if is_exact else 2e-7
    if not math.isclose(min(losses), max(losses), rel_tol=tolerance):
        raise SplitMismatchError("the loss depends on activations inside the split blocks, as an auxiliary loss does")
    if not math.isclose(min(with_dropout), max(with_dropout), rel_tol=1e-6):
        raise SplitMismatchError("the ranks draw different dropout masks for the same activations")
    if probe.random:
        _verify_training_loss(probe, splits, size)


def _verify_training_loss(probe: VerificationModel, splits: Sequence[ModuleSplit], size: int) -> None:
    """Compare the sharded and the unsharded loss in training mode, with dropout disabled.

    The other checks keep modules that call dropout in eval mode, and so miss their training-only code.
    """

    def run(model: nn.Module) -> tuple[float, bool]:
        before = probe.rng_state()
        with torch.no_grad(), DropoutDisabled():
            loss = probe.loss(model.train()).item()
        return loss, torch.equal(before, probe.rng_state())

    expected, is_deterministic = _run_sharded_module_on_threads(probe, probe.model, (), 1, run)[0]
    if not is_deterministic:
        return  # the model has other randomness, so the losses would differ anyway
    actual, _ = _run_sharded_module_on_threads(probe, probe.model, splits, size, run)[0]
    if not math.isclose(actual, expected, rel_tol=_LOSS_TOLERANCE, abs_tol=1e-7):
        raise SplitMismatchError(f"the loss in training mode changes from {expected:.6g} to {actual:.6g}")


def verify_same_layers_on_all_ranks(probe: VerificationModel, name: str) -> None:
    """Raise `SplitMismatchError` if ranks with different tokens might call different layers of a block."""
    for path, module in probe.model.get_submodule(name).named_modules(prefix=name):
        children = [type(child) for child in module.children() if list(child.parameters())]
        # Several modules of one type in a container are probably experts, among which a router chooses.
        has_alternatives = isinstance(module, nn.ModuleList | nn.ModuleDict) and len(set(children)) < len(children)
        was_skipped = bool(list(module.parameters(recurse=False))) and not probe.calls[path]
        if has_alternatives or was_skipped:
            raise SplitMismatchError(f"it may call {path.removeprefix(f'{name}.')} for some tokens only")


def verify_no_per_sample_randomness(probe: VerificationModel, name: str) -> None:
    """Raise `SplitMismatchError` if a block draws random numbers per sample, as stochastic depth does.

    Ranks that hold different parts of a sequence would draw different values for the same sample.
    """
    if not probe.random:
        return
    args, kwargs = probe.recorded_arguments(name)
    num_tokens = first_tensor_argument(args, kwargs).shape[:2].numel()
    with torch.no_grad(), _RejectPerSampleRandomOps(num_tokens):
        block = copy_sharing_weights(probe.model.get_submodule(name)).train()
        block(*args, **kwargs)


class _RejectPerSampleRandomOps(DispatchMode):
    def __init__(self, tokens: int) -> None:
        super().__init__()
        self._tokens = tokens

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if torch.Tag.nondeterministic_seeded in func.tags and next(tensors_in(result)).numel() < self._tokens:
            raise SplitMismatchError("it draws random numbers per sample, as stochastic depth does")
        return result


def _run_sharded_module_on_threads(
    probe: VerificationModel, module: nn.Module, splits: Sequence[ModuleSplit], size: int, run: Callable[[nn.Module], T]
) -> list[T]:
    def run_rank(group: ModelParallelGroup) -> T:
        local = copy_sharing_weights(module)
        apply_splits(local, splits, lambda axes: group)
        return run(local)

    try:
        return run_ranks_as_threads(size, probe.device, run_rank)
    except (MemoryError, torch.OutOfMemoryError):
        raise  # This says nothing about the split, and other workers might decide differently.
    except Exception as error:  # Model code can fail in any way on shapes that it does not expect.
        first_line = str(error).partition("\n")[0]
        raise SplitMismatchError(f"it raises {type(error).__name__}: {first_line}") from error


def _forward_backward(module: nn.Module, arguments: Any) -> _BlockOutputsAndGradients:
    inputs = [tensor for tensor in tensors_in(arguments) if tensor.requires_grad]
    args, kwargs = copy_arguments(arguments, Tensor.clone)  # The module may modify its input in place.
    outputs = [output.expand(output.shape) for output in tensors_in(module(*args, **kwargs))]  # gathers sharded logits
    # Random output gradients, the same on all ranks. With ones, the gradient through a softmax would vanish.
    generator = torch.Generator().manual_seed(0)
    differentiable = [output for output in outputs if output.requires_grad]
    output_gradients = [torch.randn(output.shape, generator=generator).to(output) for output in differentiable]
    torch.autograd.backward(differentiable, output_gradients)
    gradients = {name: _dense_grad_or_zeros(parameter) for name, parameter in module.named_parameters()}
    module.zero_grad()  # Wrapped modules are reference cycles, which would hold these until the next collection.
    saved = module.state_dict().keys()  # The other buffers are caches, which may depend on the local shapes.
    buffers = {name: item.detach().to_dense().nan_to_num() for name, item in module.named_buffers() if name in saved}
    return _BlockOutputsAndGradients(
        outputs=[output.detach() for output in outputs],
        input_gradients=[_dense_grad_or_zeros(tensor) for tensor in inputs],
        gradients=gradients,
        buffers=buffers,
    )


def _dense_grad_or_zeros(leaf: Tensor) -> Tensor:
    return torch.zeros_like(leaf) if leaf.grad is None else leaf.grad.to_dense()


def _rank_gradients_match(parts: list[Tensor], expected: Tensor, convention: str, floor: float = 0.0) -> bool:
    """Return whether the per-rank gradients `parts`, once combined, match the unsharded gradient `expected`.

    `convention` says how to combine them; see `ModuleSplit.gradients`.
    """
    sharded_dims = [dim for dim in range(expected.dim()) if parts[0].shape[dim] != expected.shape[dim]]
    if not sharded_dims and convention == "complete":
        return all(_tensors_close(part, expected, floor) for part in parts)
    if sharded_dims:
        total = torch.cat(parts, sharded_dims[0])
    else:
        total = torch.stack(parts).sum(0)
    if convention == "mean":
        total = total / len(parts)
    return _tensors_close(total, expected, floor)


def _all_tensors_close(actual: Sequence[Tensor], expected: Sequence[Tensor]) -> bool:
    if len(actual) != len(expected):
        return False
    return all(_tensors_close(a, b) for a, b in zip(actual, expected, strict=True))


def _tensors_close(actual: Tensor, expected: Tensor, floor: float = 0.0) -> bool:
    if actual.shape != expected.shape:
        return False
    if torch.equal(actual, expected):
        return True
    return actual.is_floating_point() and _norm(actual - expected) <= _RELATIVE_TOLERANCE * _norm(expected) + floor


def _norm(tensor: Tensor) -> float:
    return float(torch.linalg.vector_norm(tensor))
