"""Dataflow analysis that finds the linear layers that tensor parallelism can shard.

    column-parallel    the input is replicated, and each rank computes a slice of the output features
    in between         operators independent per feature or head: elementwise, per-head matmuls, attention softmax
    row-parallel       each rank multiplies its slice, and an all-reduce restores the full output

Attention is thus sharded by head and an MLP by feature. A layer stays unsharded if, before the next linear layer, its
output is combined with an unsharded tensor, normalized, returned or added to a residual. The pairs in a Transformers
model's own TP plan take precedence. Either way a pair is only a proposal, which is verified before training.

Source: Shoeybi et al.: Megatron-LM (2019, arXiv 1909.08053, section 3).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.common.tensor_trees import storage_key, tensors_in
from geartrain.common.torch_compat import DispatchMode
from geartrain.core.model.analysis.model_blocks import block_names
from geartrain.core.model.analysis.sp_analysis import SequenceParallelAnalysis
from geartrain.core.model.analysis.structure import SequenceParallelBlock, TensorParallelLinearPair

_SHARDABLE_OPS = frozenset(
    """
    add add_ sub mul mul_ div div_ neg pow sqrt rsqrt exp tanh sigmoid relu relu_ gelu silu silu_ hardtanh clamp where
    native_dropout bernoulli_ masked_fill masked_fill_ _softmax bmm baddbmm clone copy_ _to_copy detach alias view
    _unsafe_view reshape transpose permute expand unsqueeze squeeze unflatten slice select split chunk cat t as_strided
    split_with_sizes unbind repeat_interleave index_select empty_like zeros_like ones_like
    _scaled_dot_product_flash_attention _scaled_dot_product_flash_attention_for_cpu
    _scaled_dot_product_efficient_attention _flash_attention_forward
    """.split()  # noqa: SIM905
)
"""Operators that treat features or heads independently."""


def is_linear(module: nn.Module) -> bool:
    """Return whether `module` is a linear layer without further state, including Transformers' transposed `Conv1D`."""
    names = {name for name, _ in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False))}
    linear = isinstance(module, nn.Linear) or type(module).__name__ == "Conv1D"
    return linear and names - {"bias"} == {"weight"} and module.get_parameter("weight").dim() == 2


def output_dim(layer: nn.Module) -> int:
    """Return the dimension of a linear layer's weight that indexes output features."""
    return 0 if isinstance(layer, nn.Linear) else 1


def _pairs_from_hf_tp_plan(model: nn.Module) -> Iterator[tuple[list[str], list[str]]]:
    """Yield each module's column- and row-parallel layer names from a Hugging Face tensor-parallel plan."""
    styles = dict[str, str]()
    for module in model.modules():
        styles |= getattr(getattr(module, "config", None), "base_model_tp_plan", None) or {}
    for path, module in model.named_modules() if styles else ():
        layers = {
            f"{path}.{name}": str(style)
            for name, child in module.named_children()
            for pattern, style in styles.items()
            if fnmatchcase(f".{path}.{name}", f"*.{pattern}") and is_linear(child)
        }
        columns, rows = ([name for name in layers if kind in layers[name]] for kind in ("colwise", "rowwise"))
        if columns and rows:
            yield columns, rows


def analyze_tensor_parallelism(
    model: nn.Module, run: Callable[[], Any]
) -> tuple[tuple[TensorParallelLinearPair, ...], tuple[SequenceParallelBlock, ...]]:
    """Find a model's column/row-parallel linear pairs, in execution order, and its sequence-parallel blocks.

    See this module and `geartrain.core.model.analysis.sp_analysis` for the rules.

    Args:
        model: Model on the meta device.
        run: Callable that runs its forward pass on a small batch.
    """
    sp_analysis = SequenceParallelAnalysis(model)
    flow = _LinearDataflow(model, sp_analysis)
    blocks = [(name, model.get_submodule(name)) for name in block_names(model)]
    hooks: list[Any] = [
        module.register_forward_pre_hook(
            lambda _, args, kwargs, name=name: sp_analysis.enter_block(name, args, kwargs), with_kwargs=True
        )
        for name, module in blocks
    ]
    for name, module in model.named_modules():
        if is_linear(module):
            hooks.append(module.register_forward_pre_hook(lambda _, inputs, name=name: flow.enter_linear(name, inputs)))
            hooks.append(
                module.register_forward_hook(lambda _, inputs, output, name=name: flow.exit_linear(name, output))
            )
    hooks += [
        module.register_forward_hook(lambda _, inputs, output: sp_analysis.exit_block(output)) for _, module in blocks
    ]
    try:
        with torch.no_grad(), flow:
            result = run()
    finally:
        for hook in hooks:
            hook.remove()
    tp_pairs = flow.tp_pairs(result)
    return tp_pairs, sp_analysis.sequence_shardable_blocks(tp_pairs, result)


class _LinearDataflow(DispatchMode):
    """Dispatch mode that tracks the outputs of candidate column-parallel linear layers.

    Attributes:
        input_sources: For each linear layer, the layers whose outputs it consumes.
        unshardable: Layers whose outputs are needed unsharded.
    """

    def __init__(self, model: nn.Module, sp_analysis: SequenceParallelAnalysis) -> None:
        super().__init__()
        self._model = model
        self._sp_analysis = sp_analysis
        self.input_sources: dict[str, frozenset[str]] = {}
        self.unshardable = set[str]()
        self._consumed = set[str]()
        self._constant = {storage_key(tensor) for tensor in (*model.parameters(), *model.buffers())}
        self._sources_by_storage: dict[StorageWeakRef, frozenset[str]] = {}
        self._num_heads: dict[str, int] = {}
        self._current_sources: frozenset[str] | None = None

    def enter_linear(self, name: str, inputs: Any) -> None:
        """Record a linear layer's call. It is taken as row-parallel if its input is sharded, else column-parallel."""
        sources = self._source_layers(inputs)
        if sources <= self.unshardable:  # e.g. a gate whose output has reached the residual stream
            sources = frozenset()
        self._sp_analysis.enter_linear(name, inputs, bool(sources))
        self.unshardable |= {name} if name in self.input_sources else set()  # a layer that runs twice
        self.input_sources[name] = sources
        self._consumed |= sources
        self._current_sources = frozenset() if sources else frozenset({name})

    def _record_head_view(self, inputs: list[Tensor], result: Any, sources: frozenset[str]) -> None:
        """Record a reshape into attention heads, which restricts sharding to head boundaries."""
        for tensor in tensors_in(result):
            if tensor.dim() > 2 and inputs and tensor.shape[-2] * tensor.shape[-1] == inputs[0].shape[-1]:
                for name in sources:
                    self._num_heads[name] = math.gcd(self._num_heads.get(name, 0), tensor.shape[-2])

    def exit_linear(self, name: str, output: Tensor) -> None:
        """Record the output of a linear layer."""
        self._current_sources = None
        self._sp_analysis.exit_linear(name, output)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        inputs = {storage_key(tensor): tensor for tensor in tensors_in((args, kwargs or {}))}
        result = func(*args, **(kwargs or {}))
        sources = self._current_sources
        if sources is None:
            sources = frozenset().union(*(self._sources_by_storage.get(key, frozenset()) for key in inputs))
            name = _op_name(func)
            self._sp_analysis.record_op(name, inputs, result, bool(sources))
            if sources:
                sharded = next(tensor for key, tensor in inputs.items() if self._sources_by_storage.get(key))
                has_unsharded_input = any(
                    not self._sources_by_storage.get(key, sources) and not _broadcasts_over_heads(tensor, sharded)
                    for key, tensor in inputs.items()
                )
                # An output that is combined with that of a later pair is a residual stream.
                is_residual = sources & self._consumed and sources - self._consumed
                if has_unsharded_input or is_residual or name not in _SHARDABLE_OPS:
                    self.unshardable |= sources
                if "view" in name:
                    self._record_head_view([*inputs.values()], result, sources)
        for tensor in tensors_in(result):
            key = storage_key(tensor)
            if key not in inputs and key not in self._constant:
                self._sources_by_storage[key] = sources
        return result

    def _source_layers(self, value: Any) -> frozenset[str]:
        return frozenset().union(
            *(self._sources_by_storage.get(storage_key(tensor), frozenset()) for tensor in tensors_in(value))
        )

    def _tied_modules(self) -> set[str]:
        """Return the modules with tied weights, which would all have to be sharded identically."""
        owners = dict[int, list[str]]()
        for name, parameter in self._model.named_parameters(remove_duplicate=False):
            owners.setdefault(id(parameter), []).append(name.rpartition(".")[0])
        return {name for names in owners.values() if len(names) > 1 for name in names}

    def _out_features(self, name: str) -> int:
        layer = self._model.get_submodule(name)
        return layer.get_parameter("weight").shape[output_dim(layer)]

    def tp_pairs(self, result: Any) -> tuple[TensorParallelLinearPair, ...]:
        """Return the groups of column- and row-parallel layers, given the model's output."""
        unshardable = self.unshardable | self._source_layers(result) | self._tied_modules()
        groups = dict[frozenset[str], list[str]]()
        for name, sources in self.input_sources.items():
            if sources:
                groups.setdefault(sources, []).append(name)
        in_several_groups = {
            name for sources in groups for name in sources if sum(name in other for other in groups) > 1
        }
        usable = self.input_sources.keys() - self._tied_modules()
        pairs = [pair for pair in _pairs_from_hf_tp_plan(self._model) if usable >= {*pair[0], *pair[1]}]
        unshardable |= {name for columns, rows in pairs for name in (*columns, *rows)}
        pairs += [
            (list(sources), rows)
            for sources, rows in groups.items()
            if not sources & (unshardable | in_several_groups) and not unshardable & {*rows}
        ]
        order = {name: index for index, name in enumerate(self.input_sources)}
        return tuple(
            TensorParallelLinearPair(
                columns=tuple(sorted(columns, key=order.__getitem__)),
                rows=tuple(rows),
                num_slices=math.gcd(
                    *(self._num_heads.get(name, 0) for name in columns), *map(self._out_features, columns)
                ),
            )
            for columns, rows in sorted(pairs, key=lambda pair: order[pair[1][0]])
        )


def _op_name(func: Any) -> str:
    name: str = func.overloadpacket.__name__
    return name


def _broadcasts_over_heads(tensor: Tensor, like: Tensor) -> bool:
    """Return whether `tensor`, e.g. a mask, broadcasts over dim 1 of `like`: `(batch, heads, *, *)`."""
    return tensor.dim() == 0 or (like.dim() == 4 and (tensor.dim() < 3 or tensor.shape[-3] == 1))
