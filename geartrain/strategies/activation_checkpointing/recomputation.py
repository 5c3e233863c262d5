"""Activation checkpointing that keeps a model's module tree and parameter names."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from geartrain.common.compute_accounting import add_simulated_op_time, is_on_simulated_device
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import host_device_copy_cost
from geartrain.core.compilation import InnerForward
from geartrain.core.layout import ParallelLayout
from geartrain.core.model.analysis.model_blocks import block_names
from geartrain.core.model.side_effects import preserved_buffers
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.core.task.parameter_watch import guarded_recomputed_block

_SELECTIVE_CHECKPOINT_SAVED_OPS = [torch.ops.aten.mm.default, torch.ops.aten.addmm.default]


def apply_activation_checkpointing(
    model: nn.Module, blocks: Sequence[str], layout: ParallelLayout, changed_buffers: Sequence[str]
) -> None:
    """Enable activation checkpointing on the model blocks for which `layout` requests it.

    The default plan applies to the layers in a `ModuleList` or `Sequential`, or to all blocks if there are none.
    """
    blocks = _blocks_with_parameters(model, blocks)
    layers = _layers_among(model, blocks)
    for name in blocks:
        plan = layout.plan_for(name)
        if plan.activation_checkpoint == "none" or (name not in layers and plan == layout.default):
            continue
        block = model.get_submodule(name)
        prefix = f"{name}."
        buffers = [key.removeprefix(prefix) for key in changed_buffers if key.startswith(prefix)]
        block.forward = _checkpointed_forward(block, buffers, selective=plan.activation_checkpoint == "selective")
        if plan.activation_offload and plan.activation_checkpoint == "full":
            block.forward = _with_inputs_saved_on_host(block.forward)


@contextmanager
def checkpointed_user_model(model: nn.Module, mode: ActivationCheckpoint) -> Iterator[None]:
    """Checkpoint the layers of a model whose loop and batches are the user's. Copies of it are not affected."""
    names = _layers_among(model, _blocks_with_parameters(model, block_names(model)))
    layers = list(dict.fromkeys(model.get_submodule(name) for name in names))
    if not layers:
        raise StrategyError(
            f"activation_checkpoint={mode} recomputes layers, but {type(model).__name__} has none with parameters.\n"
            "  leave out the option"
        )
    own_forwards = [vars(layer).get("forward") for layer in layers]
    for layer in layers:
        layer.forward = _UserLayerForward(layer, selective=mode == "selective")
    try:
        yield
    finally:
        for layer, forward in zip(layers, own_forwards, strict=True):
            del layer.forward
            if forward is not None:
                layer.forward = forward


class _UserLayerForward:
    """A layer's checkpointed `forward`. A copied or pickled layer gets the plain one, bound to the copy."""

    def __init__(self, layer: nn.Module, *, selective: bool) -> None:
        self.__wrapped__ = layer.forward  # libraries read the signature
        self._checkpointed = _checkpointed_forward(layer, None, selective=selective)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():  # the compiler cannot trace the handling of buffers
            raise StrategyError(
                "activation_checkpoint cannot recompute layers under torch.compile in your own loop.\n"
                "  leave out the option, and call torch.utils.checkpoint in the model"
            )
        return self._checkpointed(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return functools.partial, (self.__wrapped__,)


def _blocks_with_parameters(model: nn.Module, blocks: Sequence[str]) -> list[str]:
    return [name for name in blocks if list(model.get_submodule(name).parameters())]


def _layers_among(model: nn.Module, blocks: list[str]) -> list[str]:
    return [name for name in blocks if _is_in_container(model, name)] or blocks


def _is_in_container(model: nn.Module, name: str) -> bool:
    parent = model.get_submodule(name.rpartition(".")[0])
    return isinstance(parent, nn.ModuleList | nn.ModuleDict | nn.Sequential)


def _with_inputs_saved_on_host(checkpointed: Callable[..., Any]) -> Callable[..., Any]:
    """Keep the inputs that a checkpointed function saves in host memory. The copies run on the compute stream."""
    hooks = torch.autograd.graph.save_on_cpu(pin_memory=torch.cuda.is_initialized())

    def pack(tensor: Tensor) -> Any:
        if is_on_simulated_device(tensor):
            add_simulated_op_time(host_device_copy_cost(tensor.nbytes))
        return hooks.pack_hook(tensor)

    def unpack(packed: Any) -> Tensor:
        tensor = hooks.unpack_hook(packed)
        if is_on_simulated_device(tensor):
            add_simulated_op_time(host_device_copy_cost(tensor.nbytes))
        return tensor

    @functools.wraps(checkpointed)
    def run(*args: Any, **kwargs: Any) -> Any:
        with torch.autograd.graph.saved_tensors_hooks(pack, unpack):
            return checkpointed(*args, **kwargs)

    return run


def _checkpointed_forward(
    block: nn.Module, changed_buffers: Sequence[str] | None, *, selective: bool
) -> Callable[..., Any]:
    """Return the new `forward` of `block`. If `changed_buffers` is None, each forward pass finds them by comparison."""
    inner = InnerForward(block.forward)

    def contexts() -> tuple[Any, Any]:
        """Return the contexts of the forward pass and of its recomputation."""
        saving: AbstractContextManager[Any] = nullcontext()
        reusing: AbstractContextManager[Any] = nullcontext()
        if selective:
            saving, reusing = create_selective_checkpoint_contexts(_SELECTIVE_CHECKPOINT_SAVED_OPS)
        if changed_buffers is not None:
            return saving, _RecomputationContext(block, changed_buffers, reusing)
        recomputation = _RecomputationContext(block, [name for name, _ in block.named_buffers()], reusing)
        return recomputation.keeping_changed_buffers(saving), recomputation

    @functools.wraps(block.forward)
    def run(*args: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():  # nothing is recomputed, and generation needs its cache
            return inner.forward(*args, **kwargs)
        # `checkpoint` passes only positional tensors to the hooks that offload them, so activations that are given by
        # keyword travel as extra positional arguments.
        names = [key for key, value in kwargs.items() if isinstance(value, Tensor) and value.requires_grad]
        inputs = [kwargs.pop(name) for name in names]
        inputs += [_drop_kv_cache(value, block) for value in args]
        other_kwargs = {key: _drop_kv_cache(value, block) for key, value in kwargs.items()}

        def call_block(*values: Any) -> Any:
            activations = dict(zip(names, values, strict=False))
            return inner.forward(*values[len(names) :], **other_kwargs, **activations)

        with guarded_recomputed_block(block):
            return checkpoint(call_block, *inputs, use_reentrant=False, context_fn=contexts)

    vars(run)["inner"] = inner
    return run


class _RecomputationContext(AbstractContextManager[None]):
    """Context that keeps activation recomputation from updating buffers, such as batch-norm statistics, twice.

    It is reusable, because zero-bubble pipeline schedules recompute more than once.
    """

    def __init__(self, block: nn.Module, changed_buffers: Sequence[str], inner: AbstractContextManager[Any]) -> None:
        self._block = block
        self._inner = inner
        # A block that reads and updates a buffer, like a codebook, must see the same values in both passes.
        self._before = {name: block.get_buffer(name).detach().clone() for name in changed_buffers}

    @contextmanager
    def keeping_changed_buffers(self, saving: AbstractContextManager[Any]) -> Iterator[None]:
        """Run the forward pass in `saving`, and then release the copies of the buffers that it has not updated."""
        with saving:
            yield
        for name, before in list(self._before.items()):
            current = self._block.get_buffer(name)
            is_cache = current.shape != before.shape
            if is_cache or current.layout is not torch.strided or current.is_meta or current.equal(before):
                del self._before[name]

    @contextmanager
    def _preserve_buffers(self) -> Iterator[None]:
        with preserved_buffers(self._block):
            for name, value in self._before.items():
                self._block.get_buffer(name).copy_(value)
            with self._inner:
                yield

    def __enter__(self) -> None:
        self._current = self._preserve_buffers()
        self._current.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._current.__exit__(*error)


def _drop_kv_cache(value: Any, block: nn.Module) -> Any:
    """Replace a Transformers key/value cache by None, as its own checkpointing does: it would be filled twice."""
    if not hasattr(value, "get_seq_length"):
        return value
    # Earlier blocks that are not checkpointed have filled their own layers of the cache.
    own_layers = {getattr(module, "layer_idx", None) for module in block.modules()}
    cache = getattr(value, "self_attention_cache", value)
    for index, layer in enumerate(getattr(cache, "layers", ())):
        keys = getattr(layer, "keys", None)
        if index in own_layers and isinstance(keys, Tensor) and keys.numel():
            raise StrategyError(
                "activation checkpointing would drop the keys and values in the model's cache, as in prefix tuning\n"
                "  train this model with activation_checkpoint=none"
            )
    return None
