"""Finds, for one block, a way of sharding each TP pair that passes verification."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from geartrain.distributed.parallel.split.activations import SequenceSplit
from geartrain.distributed.parallel.split.linear import LinearPair, TensorSplit
from geartrain.distributed.parallel.split.probe import ModelProbe
from geartrain.distributed.parallel.split.verify import SplitMismatchError, verify_block
from geartrain.perf.workload.spec import TPPair

_HEAD_COUNT = re.compile(r"(num_|n_?)\w*heads?|heads")
_TOTAL_WIDTH = re.compile(r"(embed|inner|attn)_dim|(hidden|all_head)_size|d_model|n_embd|dim")


def common_caller(probe: ModelProbe, names: Sequence[str]) -> str:
    """Return the innermost module that contains all of `names` and is itself called."""
    path = names[0]
    while path and not (probe.calls[path] and all(name.startswith(f"{path}.") for name in names)):
        path = path.rpartition(".")[0]
    return path


def search_pairs(
    probe: ModelProbe, empty: TensorSplit, pairs: Sequence[TPPair], size: int
) -> tuple[TensorSplit, list[tuple[TPPair, str]]]:
    """Add to `empty` each pair in its cheapest verified form. Also return remarks on the pairs that fall short."""
    forms = [list(_forms(probe, empty.module, pair, size)) for pair in pairs]
    try:
        return verified(probe, replace(empty, pairs=tuple(options[0] for options in forms)), size), []
    except SplitMismatchError:
        split, remarks = empty, []
    for pair, options in zip(pairs, forms, strict=True):
        for form in options:
            try:
                split = verified(probe, replace(split, pairs=(*split.pairs, form)), size)
            except SplitMismatchError as error:
                if form is options[-1]:
                    remarks.append((pair, f"left unsplit, because {error} when split"))
                continue
            if form.gathered:
                reason = "the code after it needs all features, as after a fused projection"
                remarks.append((pair, f"split with an all-gather, because {reason}"))
            break
    return split, remarks


def verified(probe: ModelProbe, split: TensorSplit, size: int) -> TensorSplit:
    """Return `split` with the gradient sums that it turns out to need, or raise `SplitMismatchError`."""
    outer = [SequenceSplit(module=split.module, axes=split.axes)] if split.sequence_parallel else []
    split = replace(split, partial_parameters=())
    try:
        verify_block(probe, [split, *outer], size)
    except SplitMismatchError as error:
        if not error.partial_parameters:
            raise
        split = replace(split, partial_parameters=error.partial_parameters)
        verify_block(probe, [split, *outer], size)
    return split


def _forms(probe: ModelProbe, block: str, pair: TPPair, size: int) -> Iterator[LinearPair]:
    """Yield ways to shard `pair`, cheapest first. Attribute names are only guesses; verification decides."""

    def relative(name: str) -> str:
        return name.removeprefix(block).removeprefix(".")

    column_owner = common_caller(probe, pair.columns)
    plain = LinearPair(
        columns=tuple(map(relative, pair.columns)),
        rows=tuple(map(relative, pair.rows)),
        owner=relative(common_caller(probe, (*pair.columns, *pair.rows))),
        column_owner=relative(column_owner),
    )
    yield plain
    attributes = vars(probe.model.get_submodule(column_owner))
    divisible = [name for name, value in attributes.items() if type(value) is int and value % size == 0]
    if heads := tuple(filter(_HEAD_COUNT.fullmatch, divisible)):
        yield replace(plain, divided=heads)
        if widths := tuple(filter(_TOTAL_WIDTH.fullmatch, divisible)):
            yield replace(plain, divided=(*heads, *widths))
    yield replace(plain, gathered=True)
