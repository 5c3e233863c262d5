"""The step of one worker when tensor parallelism splits the linear maps of a model: smaller products, the same batch.

    columns    y = x W       W and y have 1/S of the outputs, x is whole
    between                  1/S of everything
    rows       y = x W       W and x have 1/S of the inputs, y is whole
    apart      with sequence parallelism, in blocks outside of these: 1/S of the positions of a sample

What is kept for backward and what lives at a time shrink likewise. All else every worker does for itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from math import prod
from typing import Literal

from geartrain.common.errors import StrategyError
from geartrain.perf.workload.spec import (
    UNUSED,
    Extent,
    Kernel,
    Layer,
    Line,
    MemoryShape,
    Parameter,
    Part,
    Peak,
    SequenceBlock,
    Split,
    Workload,
)

Role = Literal["whole", "columns", "between", "rows", "apart"]


def usable(splits: Sequence[Split], size: int) -> tuple[Split, ...]:
    """The splits that so many workers can share evenly."""
    return tuple(split for split in splits if split.pieces % size == 0)


def inside(splits: Sequence[Split], parts: Sequence[Part]) -> tuple[Split, ...]:
    """The splits that lie in one part of a chain each, wherever the chain is cut."""
    return tuple(
        split for split in splits if any(all(map(part.holds, (*split.columns, *split.rows))) for part in parts)
    )


def cuttable(workload: Workload) -> Workload:
    """A chain with those splits only; the same object for the same one."""
    known: list[Workload] = workload.__dict__.setdefault("cuttable", [])
    if not known:
        splits = inside(workload.splits, workload.parts)
        known.append(workload if splits == workload.splits else replace(workload, splits=splits))
    return known[0]


def shared_blocks(
    name: str, blocks: Sequence[SequenceBlock], splits: Sequence[Split], size: int
) -> tuple[SequenceBlock, ...]:
    """The blocks whose positions so many workers share out evenly; StrategyError where there are none.

    Args:
        name: of the model.
        blocks, splits: of the whole model.
    """
    good = shareable(blocks, splits, size)
    if not good:
        raise StrategyError(_why_none(name, blocks, size))
    left = {block.after for block in blocks if block.module not in good}
    return tuple(
        replace(block, after=block.after if block.after in good else "", whole=block.whole or block.module in left)
        for block in good.values()
    )


def shareable(blocks: Sequence[SequenceBlock], splits: Sequence[Split], size: int) -> dict[str, SequenceBlock]:
    """The same as they are, by name; empty where there are none."""
    good = dict[str, SequenceBlock]()
    for block in blocks:
        pairs = [split for split in splits if block.holds(split.columns[0])]
        # One without pairs, such as the last norm, goes on with what it is given.
        if (pairs or block.after in good) and block.positions % size == 0 and len(usable(pairs, size)) == len(pairs):
            good[block.module] = block
    return good


def _why_none(name: str, blocks: Sequence[SequenceBlock], size: int) -> str:
    if not blocks:
        found = "has no blocks that treat the positions of a sequence apart, as those of transformers do"
    elif uneven := next((block.positions for block in blocks if block.positions % size), None):
        found = f"has sequences of {uneven} positions, which {size} workers cannot share evenly"
    else:
        found = f"has no blocks of which {size} workers can split all linear layers (nn.Linear) evenly"
    return f"sequence_parallel=true: {name} {found}; give another size, or sequence_parallel=false"


def roles(workload: Workload, size: int, sequence: bool = False) -> list[Role]:
    """What each layer is to its split."""
    splits = usable(workload.splits, size)
    blocks = shared_blocks(workload.name, workload.sequence, workload.splits, size) if sequence else ()
    columns = {name for split in splits for name in split.columns}
    rows = {name for split in splits for name in split.rows}
    found, inside = list[Role](), False
    for layer in workload.layers:
        if layer.name in columns:
            found.append("columns")
            inside = True
        elif layer.name in rows:
            found.append("rows")
            inside = False
        elif inside and layer.name != UNUSED:
            found.append("between")
        else:
            found.append("apart" if any(block.holds(layer.name.partition("#")[0]) for block in blocks) else "whole")
    return found


def split_workload(workload: Workload, size: int, sequence: bool = False) -> Workload:
    """What one of `size` workers computes; the same object for the same one, as prices are remembered for it.

    Args:
        sequence: they share out the positions of a sample, too; StrategyError where they cannot.
    """
    if size == 1:
        return workload
    known: dict[tuple[int, bool], Workload] = workload.__dict__.setdefault("split for", {})
    if (size, sequence) not in known:
        known[size, sequence] = _split_workload(workload, size, sequence)
    return known[size, sequence]


def _split_workload(workload: Workload, size: int, sequence: bool) -> Workload:
    each, smaller = roles(workload, size, sequence), _Smaller(size)
    whole = [_alone(workload.layers, place) for place in range(len(workload.layers))]
    changed = [_split(layer, role, size, smaller) for layer, role in zip(whole, each, strict=True)]
    changed = [_with_recomputed(changed, place) for place in range(len(changed))]
    before = _kept(workload.layers)
    less = [whole - mine for whole, mine in zip(before, _kept(changed), strict=True)]
    layers = [
        _holding(one, layer, role, size, *held)
        for one, layer, role, held in zip(changed, workload.layers, each, zip(before, less, strict=True), strict=False)
    ]
    mine = replace(workload, layers=tuple(layers), splits=(), sequence=())
    return replace(mine, memory=workload.memory and _memory(mine, workload))


def _alone(layers: Sequence[Layer], place: int) -> Layer:
    """A layer without what runs again before its backward."""
    layer, again = layers[place], _recomputed(layers, place)
    if not again:
        return layer
    return replace(
        layer,
        backward_kernels=layer.backward_kernels[sum(len(one.forward_kernels) for one in again) :],
        recomputed_flop=layer.recomputed_flop - sum(one.forward_flop for one in again),
    )


def _with_recomputed(layers: Sequence[Layer], place: int) -> Layer:
    """The layer with it."""
    layer, again = layers[place], _recomputed(layers, place)
    if not again:
        return layer
    return _with_backward(
        replace(layer, recomputed_flop=layer.recomputed_flop + sum(one.forward_flop for one in again)),
        (*(kernel for one in again for kernel in one.forward_kernels), *layer.backward_kernels),
    )


def _recomputed(layers: Sequence[Layer], place: int) -> Sequence[Layer]:
    return layers[place + 1 - layers[place].recomputed_layers : place + 1]


def _memory(mine: Workload, whole: Workload) -> MemoryShape:
    """What lives in a worker's step."""
    assert whole.memory is not None
    mixed = whole.dtype in ("bf16", "fp16") and whole.element_size == 4
    copies = 2 * mine.num_parameters if mixed else 0  # of parameters, to compute with

    def beside(lines: Iterable[Line]) -> Peak:
        return tuple((fixed + copies, each) for fixed, each in lines)

    return replace(
        whole.memory,
        forward=beside(line for layer in mine.layers for line in layer.forward_held),
        backward_kept=beside(line for layer in mine.layers for line in layer.backward_held),
        backward_fresh=beside(_with_gradients(mine.layers, mine.element_size)),
        update=round(whole.memory.update * mine.num_parameters / whole.num_parameters),
    )


def sums_between(workload: Workload, size: int) -> tuple[dict[int, int], dict[int, int]]:
    """Elements per sample that so many workers sum: in forward what the last map of a split returns, in backward the
    gradient of what went into its first one, and where forward runs again what it returns; by the places of these
    layers.

    Args:
        workload: the whole one.
    """
    known: dict[int, tuple[dict[int, int], dict[int, int]]] = workload.__dict__.setdefault("sums for", {})
    if size not in known:
        places = {layer.name: place for place, layer in enumerate(workload.layers)}
        forward, backward = dict[int, int](), dict[int, int]()
        again = {
            one
            for place, layer in enumerate(workload.layers)
            for one in range(place + 1 - layer.recomputed_layers, place + 1)
        }
        for split in usable(workload.splits, size) if size > 1 else ():
            last, first = places[split.rows[0]], places[split.columns[0]]
            forward[last] = _numel(workload.layers[last], -1)
            backward[first] = _numel(workload.layers[first], -3)
            if last in again:
                backward[last] = forward[last]
        known[size] = forward, backward
    return known[size]


@dataclass(frozen=True, slots=True)
class Exchange:
    """What workers that share linear maps exchange for each sample.

    Attributes:
        place: of the layer at which they do.
        backward: whether when its gradient is there, or before it runs.
        kind: of the collective.
        numel: elements of the whole tensor.
    """

    place: int
    backward: bool
    kind: Literal["all_reduce", "all_gather", "reduce_scatter"]
    numel: int


def exchanges(workload: Workload, size: int, sequence: bool = False) -> tuple[Exchange, ...]:
    """All of them in a step; those at the same layer in their order.

        pair        forward: sum of what it returns       backward: sum of the gradient of what it took
        sequence    forward: gather before, sum after, of which each has its positions      backward: likewise
                    and a gather where other parts begin, and in backward where they end

    Args:
        workload: the whole one.
    """
    known: dict[tuple[int, bool], tuple[Exchange, ...]] = workload.__dict__.setdefault("exchanges for", {})
    if (size, sequence) not in known:
        forward, backward = sums_between(workload, size)
        found: Iterable[Exchange] = (
            *(Exchange(place, False, "all_reduce", numel) for place, numel in forward.items()),
            *(Exchange(place, True, "all_reduce", numel) for place, numel in backward.items()),
        )
        if sequence:
            found = _with_positions(workload, size, forward, backward)
        # Layers that are not trained are no part of a run on shapes: a neighbour stands for them.
        trained = [place for place, layer in enumerate(workload.layers) if layer.parameters and layer.name != UNUSED]
        known[size, sequence] = tuple(
            replace(one, place=min(trained, key=lambda place: abs(place - one.place))) for one in found
        )
    return known[size, sequence]


def _with_positions(
    workload: Workload, size: int, forward: Mapping[int, int], backward: Mapping[int, int]
) -> Iterator[Exchange]:
    blocks = shared_blocks(workload.name, workload.sequence, workload.splits, size)
    places = {layer.name: place for place, layer in enumerate(workload.layers)}
    for split in usable(workload.splits, size):
        last, first = places[split.rows[0]], places[split.columns[0]]
        made, taken = forward[last], backward[first]
        again = (False, True) if last in backward else (False,)
        if any(block.holds(split.columns[0]) for block in blocks):
            for late in again:
                yield Exchange(first, late, "all_gather", taken)
                yield Exchange(last, late, "reduce_scatter", made)
            yield Exchange(last, True, "all_gather", made)
            yield Exchange(first, True, "reduce_scatter", taken)
        else:
            yield from (Exchange(last, late, "all_reduce", made) for late in again)
            yield Exchange(first, True, "all_reduce", taken)
    for block in blocks:
        mine = [place for place, one in enumerate(workload.layers) if block.holds(one.name)]
        if block.whole:
            yield Exchange(mine[-1], False, "all_gather", block.positions * block.width)
        if not block.after:
            yield Exchange(mine[0], True, "all_gather", block.positions * block.width)


def parameters_apart(workload: Workload, size: int) -> tuple[str, ...]:
    """Those that each worker uses on some positions, so that their gradients are summed; in the order of use."""
    blocks = shared_blocks(workload.name, workload.sequence, workload.splits, size)
    return tuple(dict.fromkeys(name for block in blocks for name in block.parameters))


def _numel(layer: Layer, at: int) -> int:
    product = next(kernel for kernel in layer.forward_kernels if _is_product(kernel))
    return prod(fixed + each for fixed, each in product.shapes[at])


def _kept(layers: Sequence[Layer]) -> list[float]:
    """Bytes per sample that the layers before each one keep for backward, and of all."""
    return list(accumulate((layer.activation for layer in layers), initial=0.0))


class _Smaller:
    """Kernels on what one worker has; the same tuple for the same one, as blocks share them and their prices."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._known: dict[tuple[int, Role, bool], tuple[Kernel, ...]] = {}

    def __call__(self, kernels: tuple[Kernel, ...], role: Role, backward: bool) -> tuple[Kernel, ...]:
        key = id(kernels), role, backward  # they live as long as the workload that is being split
        if key not in self._known:
            self._known[key] = tuple(_smaller(kernel, role, self._size, backward) for kernel in kernels)
        return self._known[key]


def _split(layer: Layer, role: Role, size: int, smaller: _Smaller) -> Layer:
    """One layer with its share of work; what lives while it runs is left."""
    if role == "whole":
        return layer
    forward, backward = smaller(layer.forward_kernels, role, False), smaller(layer.backward_kernels, role, True)
    changed = replace(
        layer,
        parameters=layer.parameters if role == "apart" else tuple(_part(p, role, size) for p in layer.parameters),
        forward_flop=_total(forward, "flop")[1],
        forward_fixed_flop=_total(forward, "flop")[0],
        forward_bytes=_total(forward, "nbytes")[1],
        forward_fixed_bytes=_total(forward, "nbytes")[0],
        activation=layer.activation if role == "columns" else layer.activation / size,
        recomputed_flop=layer.recomputed_flop / size,
        forward_kernels=forward,
    )
    return _with_backward(changed, backward)


def _with_backward(layer: Layer, kernels: tuple[Kernel, ...]) -> Layer:
    """The layer with other kernels in backward, and their sums."""
    (fixed_flop, flop), (fixed_bytes, nbytes) = _total(kernels, "flop"), _total(kernels, "nbytes")
    return replace(
        layer,
        backward_flop=flop,
        backward_fixed_flop=fixed_flop,
        backward_bytes=nbytes,
        backward_fixed_bytes=fixed_bytes,
        backward_kernels=kernels,
    )


def _total(kernels: Sequence[Kernel], what: Literal["flop", "nbytes"]) -> Line:
    lines = [(kernel.count, getattr(kernel, what)) for kernel in kernels]
    return sum(count * line[0] for count, line in lines), sum(count * line[1] for count, line in lines)


def _part(parameter: Parameter, role: Role, size: int) -> Parameter:
    """A worker's rows or columns of a weight, as `Linear` has it: (outputs, inputs). The bias of rows stays whole."""
    shape = list(parameter.shape)
    if role == "columns":
        shape[0] = -(-shape[0] // size)
    elif len(shape) > 1:
        shape[1] = -(-shape[1] // size)
    return replace(parameter, shape=tuple(shape))


# --- kernels ----------------------------------------------------------------------------------------------------------


def _is_product(kernel: Kernel) -> bool:
    """C = A B, with a bias before them or without."""
    return kernel.op.split(".")[1] in ("mm", "addmm", "_addmm_activation")


def _smaller(kernel: Kernel, role: Role, size: int, backward: bool) -> Kernel:
    """A kernel on what one worker has."""
    parts = list(_dimensions(kernel, role, backward))
    shapes = tuple(
        tuple(_divided(extent, size) if at == dimension else extent for at, extent in enumerate(shape))
        for shape, dimension in zip(kernel.shapes, parts, strict=True)
    )
    fixed, each = (_numel_of(shapes, grows) / (_numel_of(kernel.shapes, grows) or 1.0) for grows in (False, True))
    work = 1 / size if _is_product(kernel) else each
    return replace(
        kernel,
        shapes=shapes,
        flop=(kernel.flop[0] * work, kernel.flop[1] * work),
        nbytes=(kernel.nbytes[0] * fixed, kernel.nbytes[1] * each),
    )


def _numel_of(shapes: Sequence[Sequence[Extent]], grows: bool) -> float:
    """Elements of the tensors that grow with the samples, at one sample, or of those that do not."""
    chosen = (shape for shape in shapes if any(each for _, each in shape) == grows)
    return float(sum(prod(fixed + each for fixed, each in shape) for shape in chosen))


def _dimensions(kernel: Kernel, role: Role, backward: bool) -> Iterator[int | None]:
    """The dimension of each tensor of which a worker has a part."""
    if role == "apart":
        yield from (_positions(shape) for shape in kernel.shapes)
    elif role == "between":
        yield from (_features(shape) for shape in kernel.shapes)
    elif _is_product(kernel):
        yield from (0 if role == "columns" else None for _ in kernel.shapes[:-3])  # the bias
        yield from _of_product(kernel, role, backward)
    else:  # casts of a weight, sums for a bias, gradients of what came out; and, added up, of what went in
        whole = role == "rows" or kernel.op.startswith("aten.add")
        for shape in kernel.shapes:
            if len(shape) == 2 and shape[0][0] > 1:
                yield 1 if role == "rows" else 0
            else:
                yield None if whole or not shape else len(shape) - 1


def _of_product(kernel: Kernel, role: Role, backward: bool) -> tuple[int | None, int | None, int | None]:
    """Of (m, k) (k, n) = (m, n): forward is x W, backward g W' for what went in and g' x for the weight."""
    of_weight = backward and kernel.shapes[-2][0][1] > 0  # it sums over samples
    if of_weight:
        return (0, None, 0) if role == "columns" else (None, 1, 1)
    inner = (role == "rows") != backward
    return (1, 0, None) if inner else (None, 1, 1)


def _features(shape: Sequence[Extent]) -> int | None:
    """Where heads or features stand: samples x heads first in three dimensions, heads second in four, else last."""
    if len(shape) == 4:
        return 1 if shape[1][0] > 1 else 2
    if len(shape) == 3 and shape[0][1] > 1:
        return 0
    return len(shape) - 1 if shape and any(each for _, each in shape) else None


def _positions(shape: Sequence[Extent]) -> int | None:
    """Where positions stand: after samples, or in one dimension with them."""
    if not shape or not shape[0][1]:
        return None
    return 0 if shape[0][1] > 1 else 1 if len(shape) > 1 else None


def _divided(extent: Extent, size: int) -> Extent:
    fixed, each = extent
    return -(-fixed // size), -(-each // size)


# --- memory -----------------------------------------------------------------------------------------------------------


def _holding(one: Layer, whole: Layer, role: Role, size: int, before: float, less: float) -> Layer:
    """A layer with what lives while it runs.

    Args:
        whole: the layer as it was.
        before: bytes per sample that layers before it kept.
        less: how many of them a worker does not have.
    """
    share = _share(whole, role, size)

    def smaller(peak: Peak, kept: float, saved: float) -> Peak:
        return tuple(
            (fixed * (1 if role in ("whole", "apart") else 1 / size), (kept - saved) + max(each - kept, 0.0) * share)
            for fixed, each in peak
        )

    mine = whole.activation - one.activation
    return replace(
        one,
        forward_held=smaller(whole.forward_held, before, less),
        backward_held=smaller(whole.backward_held, before + whole.activation, less + mine),
    )


def _share(layer: Layer, role: Role, size: int) -> float:
    """The part that a worker has of what a layer takes and makes."""
    weight = next((parameter.shape for parameter in layer.parameters if len(parameter.shape) == 2), None)
    if role in ("whole", "between", "apart") or weight is None:
        return 1.0 if role == "whole" else 1 / size
    outputs, inputs = weight
    mine = (outputs / size + inputs) if role == "columns" else (outputs + inputs / size)
    return mine / (outputs + inputs)


def _with_gradients(layers: Sequence[Layer], element: int) -> Iterator[Line]:
    """What backward holds with the gradients made so far."""
    made = 0
    for layer in reversed(layers):
        yield from ((fixed + made, each) for fixed, each in layer.backward_held)
        made += element * sum(parameter.numel for parameter in layer.parameters)
