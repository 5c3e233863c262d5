"""The blocks of any model, from its structure: what sharding gathers at a time and pipelines cut between.

    Sequential, ModuleList     each member is a block; one that is such a list itself gives its own members
    any other module           its lists give their members, its other parts are blocks
    no parameters              belongs to the block before

So a transformer's layers are blocks wherever they stand, and so are the embedding before and the scores after them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.common.torch_compat import DispatchMode
from geartrain.perf.capture.memory_tracker import memory_of, tensors_in
from geartrain.perf.workload.spec import Part


def block_names(model: nn.Module) -> tuple[str, ...]:
    """The submodules that are blocks, in the order in which they were registered; none of a model without submodules.

    Example:
        >>> block_names(nn.Sequential(nn.Linear(2, 3), nn.Sequential(nn.ReLU(), nn.Linear(3, 1))))
        ('0', '1.0', '1.1')
    """
    return tuple(_blocks(model, ""))


def _blocks(module: nn.Module, path: str) -> Iterator[str]:
    for name, child in module.named_children():
        below = f"{path}.{name}" if path else name
        if _is_list(child) or (not _is_list(module) and any(map(_is_list, child.modules()))):
            yield from _blocks(child, below)
        elif not isinstance(child, nn.ParameterList | nn.ParameterDict):  # which never run
            yield below


def _is_list(module: nn.Module) -> bool:
    """Whether a module is nothing but its members; a Sequential with a forward of its own is more."""
    plain = isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward
    return plain or isinstance(module, nn.ModuleList | nn.ModuleDict)


def shared_names(model: nn.Module, modules: Collection[str]) -> tuple[str, ...]:
    """The parameters that these submodules share with the model outside of them, by the name that the model lists."""
    listed = {id(parameter): name for name, parameter in model.named_parameters()}
    inside, outside = set[int](), set[int]()
    part = Part(modules=tuple(modules), shape=())
    for name, parameter in model.named_parameters(remove_duplicate=False):
        (inside if part.holds(name) else outside).add(id(parameter))
    return tuple(name for key, name in listed.items() if key in inside & outside)


def parts_by_structure(model: nn.Module, run: Callable[[], Any], samples: int) -> tuple[Part, ...]:
    """The blocks of a model as parts, in the order in which they first run, with all that crosses from one to the next.

    Args:
        model: on the meta device.
        run: its forward on so many samples.
    """
    if not block_names(model):
        return ()
    flow = Flow(model, run, samples)
    found: list[Part] = []
    for position, name in enumerate(flow.order):
        part = flow.part(position)
        owns = any(True for _ in model.get_submodule(name).parameters())
        if found and not (owns and _owns(model, found[-1])):
            found[-1] = replace(part, modules=(*found[-1].modules, name))
        else:
            found.append(part)
    return tuple(replace(part, shared=shared_names(model, part.modules)) for part in found)


def _owns(model: nn.Module, part: Part) -> bool:
    return any(True for name in part.modules for _ in model.get_submodule(name).parameters())


@dataclass
class _Made:
    """A tensor's memory: the position of the block that made it and of the last that looked at it."""

    tensor: Tensor
    by: int
    last: int


class Flow(DispatchMode):
    """Sees what goes from block to block in one run of a model.

    The batch is everywhere, and so is what can be made from it without parameters and outside of blocks that compute,
    as masks and places: every device makes that for itself. What is computed between two blocks belongs to the later
    one.

    Args:
        model: on the meta device.
        run: its forward on so many samples.

    Attributes:
        order: of the blocks, as they first ran.
        returned: by each.
        again: a block that ran more than once -> the position of the one before its last run.
    """

    def __init__(self, model: nn.Module, run: Callable[[], Any], samples: int) -> None:
        super().__init__()
        self.order: list[str] = []
        self.returned: dict[str, Any] = {}
        self.again: dict[str, int] = {}
        self._samples = samples
        self._parameters = {memory_of(parameter) for parameter in model.parameters()}
        self._everywhere = {memory_of(buffer) for buffer in model.buffers()}
        self._made: dict[StorageWeakRef, _Made] = {}
        self._computing, self._here = False, 0
        hooks = list[Any]()
        for name in block_names(model):
            block = model.get_submodule(name)
            hooks.append(block.register_forward_pre_hook(partial(self._enter, name), with_kwargs=True))
            hooks.append(block.register_forward_hook(partial(self._leave, name)))
        try:
            with torch.no_grad(), self:
                self._result = run()
        finally:
            for hook in hooks:
                hook.remove()

    def _enter(self, name: str, module: nn.Module, given: Any, more: Any) -> None:
        if name in self.order:
            self.again[name] = len(self.order) - 1
        else:
            self.order.append(name)
        self._here = len(self.order) - 1
        flows = any(memory_of(tensor) in self._made for tensor in tensors_in((given, more)))
        self._computing = flows or any(True for _ in module.parameters())

    def _leave(self, name: str, module: nn.Module, given: Any, output: Any) -> None:
        self.returned[name] = output
        self._computing, self._here = False, len(self.order)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        here, flows = self._here, self._computing
        for tensor in tensors_in((args, kwargs or {})):
            key = memory_of(tensor)
            if key in self._made:
                self._made[key].last = here
                flows = True
            elif key in self._parameters:
                flows = True
            else:
                self._everywhere.add(key)  # it was there before: the batch
        result = func(*args, **(kwargs or {}))
        for tensor in tensors_in(result):
            key = memory_of(tensor)
            if key in self._everywhere or key in self._parameters or key in self._made:
                continue
            if flows:
                self._made[key] = _Made(tensor, here, here)
            else:
                self._everywhere.add(key)
        return result

    def everywhere(self, name: str) -> bool:
        """Whether all that a block returns can be made by every device for itself."""
        return all(memory_of(tensor) in self._everywhere for tensor in tensors_in(self.returned[name]))

    def handed_on(self, position: int) -> tuple[str, int] | None:
        """All that blocks after this position take from those up to it, if it is one tensor that one of them returned:
        that block, and which of its tensors. None where they take more, or something that was made of it.
        """
        crossing = {key for key, one in self._made.items() if one.by <= position < one.last}
        computing = [name for name in self.order[: position + 1] if not self.everywhere(name)]
        if len(crossing) != 1 or not computing or self._comes_back(position):
            return None
        returned, (only,) = [memory_of(tensor) for tensor in tensors_in(self.returned[computing[-1]])], crossing
        return (computing[-1], returned.index(only)) if only in returned else None

    def _comes_back(self, position: int) -> bool:
        """Whether a block up to this position runs again after it."""
        return any(self.order.index(name) <= position < last for name, last in self.again.items())

    def part(self, position: int) -> Part:
        """One block with what it hands on: of the last one, what the model returns."""
        which, last = self.handed_on(position), position == len(self.order) - 1
        if last:
            crossing = [tensor for tensor in tensors_in(self._result) if self._grows(tensor)]
        elif which is not None:
            crossing = [[*tensors_in(self.returned[which[0]])][which[1]]]
        else:
            crossing = [one.tensor for one in self._made.values() if one.by <= position < one.last]
            crossing = [tensor for tensor in crossing if self._grows(tensor)]
        first = next((one for one in crossing if one.is_floating_point()), crossing[0] if crossing else torch.empty(0))
        size = first.element_size()
        return Part(
            modules=(self.order[position],),
            shape=tuple(first.shape[1:]) if len(crossing) == 1 else (_bytes(crossing) // self._samples // size,),
            dtype=str(first.dtype).removeprefix("torch."),
            element_size=size,
            single=last or (which is not None and self._grows(first) and first.is_floating_point()),
        )

    def _grows(self, tensor: Tensor) -> bool:
        """Whether it has samples."""
        return tensor.dim() > 0 and len(tensor) == self._samples


def _bytes(tensors: Iterable[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def block_parts(model: nn.Module, names: Sequence[str] | None) -> tuple[Part, ...]:
    """The blocks of a model that is not run, with what they share and without what they hand on.

    Args:
        names: of the blocks in order; None: by structure.
    """
    chosen = block_names(model) if names is None else names
    return tuple(Part(modules=(name,), shape=(), shared=shared_names(model, (name,))) for name in chosen)
