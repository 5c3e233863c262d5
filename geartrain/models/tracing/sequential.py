"""The model of a task as a chain of parts, checked to be one: what a part hands on is all that the next one sees."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.models.tracing.meta_device import KnownShapes
from geartrain.perf.capture.blocks import block_names, shared_names
from geartrain.perf.workload.spec import Part
from geartrain.training.core.worker import Task


def parts_of(task: Task, model: nn.Module, inputs: Tensor) -> tuple[Part, ...]:
    """The parts of `task.cuts()` in order. TaskError where they are no chain.

    A task without cuts has the blocks of its model's structure, where those are a chain; otherwise none.

    Args:
        model: of the task, on the meta device.
        inputs: of a few samples, on the meta device.
    """
    names = task.cuts()
    if names is None:
        return _by_structure(task, model, inputs)
    known = dict(model.named_modules())
    if unknown := [name for name in names if name not in known]:
        blocks = ", ".join(block_names(model)) or "none"
        raise TaskError(
            f"cuts() of task {task.name!r} names {unknown[0]!r}, and its model has no such submodule.\n"
            f"  its blocks: {blocks}\n"
            "  return their names in order, or None to have them found"
        )
    return _parts(task, model, names, inputs)


def _by_structure(task: Task, model: nn.Module, inputs: Tensor) -> tuple[Part, ...]:
    names = block_names(model)
    try:
        return _parts(task, model, names, inputs) if names else ()
    except TaskError:
        return ()


def _parts(task: Task, model: nn.Module, names: Sequence[str], inputs: Tensor) -> tuple[Part, ...]:
    parts = []
    for name, output in zip(names, _outputs(task.name, model, names, inputs), strict=True):
        if output.dim() < 1 or len(output) != len(inputs):
            raise TaskError(f"{task.name}: {name!r} hands on {tuple(output.shape)}; samples must come first")
        if name != names[-1] and not output.is_floating_point():
            raise TaskError(f"{task.name}: {name!r} returns {output.dtype}: no gradient goes back")
        part = Part(
            modules=(name,),
            shape=tuple(output.shape[1:]),
            dtype=str(output.dtype).removeprefix("torch."),
            element_size=output.element_size(),
            shared=shared_names(model, (name,)),
        )
        parts.append(part)
    return tuple(parts)


def part_module(model: nn.Module, modules: Sequence[str]) -> nn.Module:
    """The submodules of these names, one after another, as one module. They stay the model's own."""
    return nn.Sequential(*(model.get_submodule(name) for name in modules))


def _outputs(task: str, model: nn.Module, names: Sequence[str], inputs: Tensor) -> list[Tensor]:
    """What each module hands on when the model runs; TaskError unless each takes just what the one before handed on."""
    entered: list[tuple[Any, int]] = []
    left: list[tuple[str, Any, int]] = []

    def enter(module: nn.Module, given: tuple[Any, ...], more: dict[str, Any]) -> None:
        entered.append((given[0] if len(given) == 1 and not more else None, _version(*given[:1])))

    def leave(name: str, module: nn.Module, given: Any, output: Any) -> None:
        left.append((name, output, _version(output)))

    handles = [model.get_submodule(name).register_forward_pre_hook(enter, with_kwargs=True) for name in names]
    handles += [model.get_submodule(name).register_forward_hook(partial(leave, name)) for name in names]
    try:
        with torch.no_grad(), KnownShapes():
            result = model(inputs)
    finally:
        for handle in handles:
            handle.remove()
    # What a module returned must come to the next one as it was: an operation in place would change its version.
    outputs = [(output, version) for _, output, version in left]
    passed = [(inputs, _version(inputs)), *outputs]
    chained = [name for name, _, _ in left] == list(names) and all(isinstance(output, Tensor) for output, _ in outputs)
    taken = [*entered, (result, _version(result))]
    if not chained or any(a is not b or old != new for (a, old), (b, new) in zip(passed, taken, strict=True)):
        raise TaskError(
            f"the cuts of task {task!r} are no chain: each module must run once, in this order, on what the one before "
            "returned, the first on the inputs, and the model must return what the last did.\n"
            f"  cuts: {', '.join(names)}"
        )
    return [output for output, _ in outputs]


def _version(tensor: Any = None) -> int:
    """How often a tensor was changed in place."""
    return tensor._version if isinstance(tensor, Tensor) else 0
