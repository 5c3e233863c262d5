"""Division of a model into blocks, the units of parameter sharding and pipeline partitioning.

    Sequential, ModuleList     each child is a block; nested containers are flattened
    any other module           its containers are flattened, and its other children are blocks
    no parameters              merged into the previous block

A transformer's layers are thus blocks at any nesting depth, and so are its embedding and LM head.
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
from geartrain.perf.capture.memory_tracker import storage_key, tensors_in
from geartrain.perf.workload.spec import Block


def block_names(model: nn.Module) -> tuple[str, ...]:
    """Return the names of the model's blocks in registration order; empty without submodules.

    Example:
        >>> block_names(nn.Sequential(nn.Linear(2, 3), nn.Sequential(nn.ReLU(), nn.Linear(3, 1))))
        ('0', '1.0', '1.1')
    """
    return tuple(_iter_block_names(model, ""))


def _iter_block_names(module: nn.Module, path: str) -> Iterator[str]:
    for name, child in module.named_children():
        child_path = f"{path}.{name}" if path else name
        if _is_module_container(child) or (not _is_module_container(module) and _has_nested_module_container(child)):
            yield from _iter_block_names(child, child_path)
        elif not isinstance(child, nn.ParameterList | nn.ParameterDict):  # these are never called
            yield child_path


def _has_nested_module_container(module: nn.Module) -> bool:
    """Return whether a descendant of `module` is a container, not counting parametrizations such as weight norm."""
    return any(
        _is_module_container(child)
        for name, child in module.named_modules()
        if "parametrizations" not in name.split(".")
    )


def _is_module_container(module: nn.Module) -> bool:
    """Return whether `module` is a pure container. A Sequential with a custom forward is not."""
    plain = isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward
    return plain or isinstance(module, nn.ModuleList | nn.ModuleDict)


def tied_parameter_names(model: nn.Module, modules: Collection[str]) -> tuple[str, ...]:
    """Return the canonical names of the parameters that `modules` share with the rest of the model."""
    name_by_id = {id(parameter): name for name, parameter in model.named_parameters()}
    inside = set[int]()
    outside = set[int]()
    block = Block(modules=tuple(modules), shape=())
    for name, parameter in model.named_parameters(remove_duplicate=False):
        (inside if block.contains(name) else outside).add(id(parameter))
    return tuple(name for key, name in name_by_id.items() if key in inside & outside)


def trace_blocks(model: nn.Module, run: Callable[[], Any], samples: int) -> tuple[Block, ...]:
    """Return the model's blocks in order of first execution, with their output activations.

    Args:
        model: Model on the meta device.
        run: Callable that runs its forward pass.
        samples: Batch size used by `run`.
    """
    if not block_names(model):
        return ()
    flow = BlockDataflowTracer(model, run, samples)
    blocks: list[Block] = []
    for position, name in enumerate(flow.order):
        block = flow.describe_block(position)
        has_parameters = any(True for _ in model.get_submodule(name).parameters())
        if blocks and not (has_parameters and _has_parameters(model, blocks[-1])):
            blocks[-1] = replace(block, modules=(*blocks[-1].modules, name))
        else:
            blocks.append(block)
    return tuple(replace(block, tied_parameters=tied_parameter_names(model, block.modules)) for block in blocks)


def _has_parameters(model: nn.Module, block: Block) -> bool:
    return any(True for name in block.modules for _ in model.get_submodule(name).parameters())


@dataclass
class _TensorLifetime:
    """An activation, with the indices of the model block that produced it and the last one that read it."""

    tensor: Tensor
    producer: int
    last_consumer: int


class BlockDataflowTracer(DispatchMode):
    """Dispatch mode that records which tensors flow between blocks in one forward pass.

    The batch is considered replicated on every device. So are tensors derived from it without parameters and outside
    computing blocks, such as masks and position ids. Operators between two blocks belong to the later block.

    Args:
        model: Model on the meta device.
        run: Callable that runs its forward pass.
        samples: Batch size used by `run`.
        names: The blocks, if they are not those of `block_names`.

    Attributes:
        order: Block names in order of first execution.
        outputs: Return value of each block.
        reruns: For each block that ran more than once, the index of the block preceding its last call.
    """

    def __init__(self, model: nn.Module, run: Callable[[], Any], samples: int, names: Sequence[str] = ()) -> None:
        super().__init__()
        self.order: list[str] = []
        self.outputs: dict[str, Any] = {}
        self.reruns: dict[str, int] = {}
        self._samples = samples
        self._parameters = {storage_key(parameter) for parameter in model.parameters()}
        self._replicated = {storage_key(buffer) for buffer in model.buffers()}
        self._lifetimes: dict[StorageWeakRef, _TensorLifetime] = {}
        self._computing = False
        self._position = 0
        self._reads_activations = False
        self._created = set[StorageWeakRef]()
        self._received = list[tuple[Any, int]]()
        self._returned = list[tuple[Any, int]]()
        hooks = list[Any]()
        for name in names or block_names(model):
            block = model.get_submodule(name)
            hooks.append(block.register_forward_pre_hook(partial(self._enter_block, name), with_kwargs=True))
            hooks.append(block.register_forward_hook(partial(self._exit_block, name)))
        try:
            with torch.no_grad(), self:
                self._result = run()
        finally:
            for hook in hooks:
                hook.remove()

    def _enter_block(self, name: str, module: nn.Module, args: Any, kwargs: Any) -> None:
        self._received.append(_with_version_counter(args[0] if len(args) == 1 and not kwargs else None))
        if name in self.order:
            self.reruns[name] = len(self.order) - 1
        else:
            self.order.append(name)
        self._position = len(self.order) - 1
        self._reads_activations = False
        self._created = set()
        is_activation = any(storage_key(tensor) in self._lifetimes for tensor in tensors_in((args, kwargs)))
        self._computing = is_activation or any(True for _ in module.parameters())

    def _exit_block(self, name: str, module: nn.Module, args: Any, output: Any) -> None:
        self.outputs[name] = output
        self._returned.append(_with_version_counter(output))
        if not self._reads_activations and not any(True for _ in module.parameters()):
            # A rotary embedding takes the hidden state only for its dtype, so every device can compute it.
            for key in self._created & self._lifetimes.keys():
                del self._lifetimes[key]
                self._replicated.add(key)
        self._computing, self._position = False, len(self.order)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        position = self._position
        is_activation = self._computing
        for tensor in tensors_in((args, kwargs or {})):
            key = storage_key(tensor)
            if key in self._lifetimes:
                self._lifetimes[key].last_consumer = position
                self._reads_activations |= key not in self._created
                is_activation = True
            elif key in self._parameters:
                is_activation = self._reads_activations = True
            else:
                self._replicated.add(key)  # a tensor that already existed is part of the batch
        result = func(*args, **(kwargs or {}))
        for tensor in tensors_in(result):
            key = storage_key(tensor)
            if key in self._replicated or key in self._parameters or key in self._lifetimes:
                continue
            if is_activation:
                self._lifetimes[key] = _TensorLifetime(tensor, position, position)
                self._created.add(key)
            else:
                self._replicated.add(key)
        return result

    def are_blocks_sequential(self, inputs: Tensor, version: int) -> bool:
        """Return whether forward only chained the blocks like `nn.Sequential`, from `inputs` at `version`."""
        pairs = zip(
            [(inputs, version), *self._returned], [*self._received, _with_version_counter(self._result)], strict=True
        )
        return not self.reruns and all(isinstance(a, Tensor) and a is b and old == new for (a, old), (b, new) in pairs)

    def is_computable_on_every_stage(self, name: str) -> bool:
        """Return whether every pipeline stage can compute the outputs of module `name` itself, as for a mask."""
        return all(storage_key(tensor) in self._replicated for tensor in tensors_in(self.outputs[name]))

    def activation_at_pipeline_split(self, position: int) -> tuple[str, int] | None:
        """Identify the single activation that a pipeline split after model block number `position` would send.

        Return the name of the block that returned it and its index among that block's outputs. Return None if several
        tensors cross, or if the tensor is only derived from a block's output.
        """
        crossing = {key for key, entry in self._lifetimes.items() if entry.producer <= position < entry.last_consumer}
        computing = [name for name in self.order[: position + 1] if not self.is_computable_on_every_stage(name)]
        if len(crossing) != 1 or not computing or self._earlier_block_runs_again(position):
            return None
        returned = [storage_key(tensor) for tensor in tensors_in(self.outputs[computing[-1]])]
        (only,) = crossing
        return (computing[-1], returned.index(only)) if only in returned else None

    def _earlier_block_runs_again(self, position: int) -> bool:
        """Return whether any model block up to index `position` is called again after a later block."""
        return any(self.order.index(name) <= position < last for name, last in self.reruns.items())

    def describe_block(self, position: int) -> Block:
        """Describe the `position`-th executed model block and its output shape (the model's, for the last block)."""
        boundary = self.activation_at_pipeline_split(position)
        last = position == len(self.order) - 1
        if last:
            crossing = [tensor for tensor in tensors_in(self._result) if self._has_batch_dim(tensor)]
        elif boundary is not None:
            crossing = [[*tensors_in(self.outputs[boundary[0]])][boundary[1]]]
        else:
            crossing = [
                entry.tensor for entry in self._lifetimes.values() if entry.producer <= position < entry.last_consumer
            ]
            crossing = [tensor for tensor in crossing if self._has_batch_dim(tensor)]
        first = next(
            (entry for entry in crossing if entry.is_floating_point()), crossing[0] if crossing else torch.empty(0)
        )
        size = first.element_size()
        is_batch_first = len(crossing) == 1 and self._has_batch_dim(first)
        # The samples may also lie along a later dimension, as in the state of an RNN, or be flattened with the tokens.
        holds_samples = any(length % self._samples == 0 for length in first.shape)
        return Block(
            modules=(self.order[position],),
            shape=tuple(first.shape[1:]) if is_batch_first else (_total_bytes(crossing) // self._samples // size,),
            dtype=str(first.dtype).removeprefix("torch."),
            element_size=size,
            has_single_output=last or (boundary is not None and holds_samples and first.is_floating_point()),
        )

    def _has_batch_dim(self, tensor: Tensor) -> bool:
        """Return whether the tensor's first dimension equals the batch size."""
        return tensor.dim() > 0 and len(tensor) == self._samples


def _with_version_counter(value: Any) -> tuple[Any, int]:
    """Return `value` with its tensor version counter, which counts in-place modifications."""
    return value, value._version if isinstance(value, Tensor) else 0


def _total_bytes(tensors: Iterable[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def find_blocks_without_tracing(model: nn.Module, names: Sequence[str] | None) -> tuple[Block, ...]:
    """Divide a model into blocks for sharding without running it, which leaves their output shapes unknown.

    Args:
        names: Block names in order, or None to infer them from the module structure.
    """
    chosen = block_names(model) if names is None else names
    return tuple(
        Block(modules=(name,), shape=(), tied_parameters=tied_parameter_names(model, (name,))) for name in chosen
    )
