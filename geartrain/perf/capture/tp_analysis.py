"""Which linear maps of a model tensor parallelism can split, found by following what each returns.

    columns    a map whose input is whole: each worker has some of its outputs
    between    what works on each feature or head apart: elementwise, products of heads, softmax of scores
    rows       a map that takes those outputs: each worker multiplies its own, and the sum over workers is whole again

So attention splits into heads, and two maps with a function between them into features. A map whose outputs meet
something whole before the next one, or are normalised, returned or added to a residual, stays whole.

Source: Shoeybi et al.: Megatron-LM (2019, arXiv 1909.08053, section 3).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.common.torch_compat import DispatchMode
from geartrain.perf.capture.blocks import block_names
from geartrain.perf.capture.memory_tracker import memory_of, tensors_in
from geartrain.perf.capture.sp_analysis import Positions
from geartrain.perf.workload.spec import SequenceBlock, Split

_APART = frozenset(
    """
    add add_ sub mul mul_ div div_ neg pow sqrt rsqrt exp tanh sigmoid relu relu_ gelu silu silu_ hardtanh clamp where
    native_dropout bernoulli_ masked_fill masked_fill_ _softmax bmm baddbmm clone copy_ _to_copy detach alias view
    _unsafe_view reshape transpose permute expand unsqueeze squeeze unflatten slice select split chunk cat t as_strided
    split_with_sizes unbind repeat_interleave index_select empty_like zeros_like ones_like
    _scaled_dot_product_flash_attention _scaled_dot_product_flash_attention_for_cpu
    _scaled_dot_product_efficient_attention _flash_attention_forward
    """.split()  # noqa: SIM905
)
"""Operations that treat features or heads apart."""


def splits_and_blocks(model: nn.Module, run: Callable[[], Any]) -> tuple[tuple[Split, ...], tuple[SequenceBlock, ...]]:
    """What workers can share out of a model: see this module, and for the blocks `geartrain.perf.capture.sp_analysis`.

    Args:
        model: on the meta device.
        run: its forward on a few samples.

    Returns groups of linear maps that can be split together, in the order in which they run, and the blocks whose
    positions can be shared out besides.
    """
    positions = Positions(model)
    flow = _Flow(model, positions)
    blocks = [(name, model.get_submodule(name)) for name in block_names(model)]
    hooks: list[Any] = [
        module.register_forward_pre_hook(
            lambda _, args, kwargs, name=name: positions.enter(name, args, kwargs), with_kwargs=True
        )
        for name, module in blocks
    ]
    for name, module in model.named_modules():
        if type(module) is nn.Linear:
            hooks.append(module.register_forward_pre_hook(lambda _, given, name=name: flow.enter(name, given)))
            hooks.append(module.register_forward_hook(lambda _, given, output, name=name: flow.leave(name, output)))
    hooks += [module.register_forward_hook(lambda _, given, output: positions.leave(output)) for _, module in blocks]
    try:
        with torch.no_grad(), flow:
            result = run()
    finally:
        for hook in hooks:
            hook.remove()
    splits = flow.splits(result)
    return splits, positions.found(splits, result)


class _Flow(DispatchMode):
    """Follows outputs of linear maps whose input was whole.

    Attributes:
        taken: map -> the maps whose outputs it takes.
        mixed: maps whose outputs are needed whole.
    """

    def __init__(self, model: nn.Module, positions: Positions) -> None:
        super().__init__()
        self._model, self._positions = model, positions
        self.taken: dict[str, frozenset[str]] = {}
        self.mixed = set[str]()
        self._constant = {memory_of(tensor) for tensor in (*model.parameters(), *model.buffers())}
        self._from: dict[StorageWeakRef, frozenset[str]] = {}
        self._pieces: dict[str, int] = {}
        self._inside: frozenset[str] | None = None

    def enter(self, name: str, given: Any) -> None:
        """A linear map runs; what it makes is split, unless its input was."""
        sources = self._sources(given)
        self._positions.into_map(name, given, bool(sources))
        self.mixed |= {name} if name in self.taken else set()  # a map that runs twice
        self.taken[name] = sources
        self._inside = frozenset() if sources else frozenset({name})

    def _into_heads(self, given: list[Tensor], result: Any, sources: frozenset[str]) -> None:
        """Features that become heads can be shared out by heads only."""
        for tensor in tensors_in(result):
            if tensor.dim() > 2 and given and tensor.shape[-2] * tensor.shape[-1] == given[0].shape[-1]:
                for name in sources:
                    self._pieces[name] = math.gcd(self._pieces.get(name, 0), tensor.shape[-2])

    def leave(self, name: str, output: Tensor) -> None:
        """It has run."""
        self._inside = None
        self._positions.out_of_map(name, output)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = {memory_of(tensor): tensor for tensor in tensors_in((args, kwargs or {}))}
        result = func(*args, **(kwargs or {}))
        sources = self._inside
        if sources is None:
            sources, name = frozenset().union(*(self._from.get(key, frozenset()) for key in given)), _name(func)
            self._positions.seen(name, given, result, bool(sources))
            if sources:
                split = next(tensor for key, tensor in given.items() if self._from.get(key))
                whole = any(
                    not self._from.get(key, sources) and not _for_all_heads(tensor, split)
                    for key, tensor in given.items()
                )
                if whole or name not in _APART:
                    self.mixed |= sources
                if "view" in name:
                    self._into_heads([*given.values()], result, sources)
        for tensor in tensors_in(result):
            key = memory_of(tensor)
            if key not in given and key not in self._constant:
                self._from[key] = sources
        return result

    def _sources(self, value: Any) -> frozenset[str]:
        return frozenset().union(*(self._from.get(memory_of(tensor), frozenset()) for tensor in tensors_in(value)))

    def _tied(self) -> set[str]:
        """Maps whose weight others have, too: it would have to be split in the same way everywhere."""
        homes = dict[int, list[str]]()
        for name, parameter in self._model.named_parameters(remove_duplicate=False):
            homes.setdefault(id(parameter), []).append(name.rpartition(".")[0])
        return {name for names in homes.values() if len(names) > 1 for name in names}

    def _outputs(self, name: str) -> int:
        features: int = self._model.get_submodule(name).out_features  # type: ignore[assignment]
        return features

    def splits(self, result: Any) -> tuple[Split, ...]:
        """The groups, given what the model returned."""
        mixed = self.mixed | self._sources(result) | self._tied()
        groups = dict[frozenset[str], list[str]]()
        for name, sources in self.taken.items():
            if sources:
                groups.setdefault(sources, []).append(name)
        alone = {name for sources in groups for name in sources if sum(name in other for other in groups) > 1}
        return tuple(
            Split(
                columns=tuple(name for name in self.taken if name in sources),
                rows=tuple(rows),
                pieces=math.gcd(*(self._pieces.get(name, 0) for name in sources), *map(self._outputs, sources)),
            )
            for sources, rows in groups.items()
            if not sources & (mixed | alone) and not mixed & {*rows}
        )


def _name(func: Any) -> str:
    name: str = func.overloadpacket.__name__
    return name


def _for_all_heads(tensor: Tensor, like: Tensor) -> bool:
    """Whether a tensor is the same for all heads of (samples, heads, ..., ...), as a mask or an angle is."""
    return tensor.dim() == 0 or (like.dim() == 4 and (tensor.dim() < 3 or tensor.shape[-3] == 1))
