"""Search for a numerically verified tensor-parallel sharding of a block's linear layers."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from geartrain.core.model.analysis.structure import TensorParallelLinearPair
from geartrain.strategies.model_parallel.layer_sharding.activation_splits import SequenceParallelSplit
from geartrain.strategies.model_parallel.layer_sharding.tensor_parallel import (
    ColumnRowLinearPair,
    TensorParallelSplit,
)
from geartrain.strategies.model_parallel.layer_sharding.verification import SplitMismatchError, verify_sharded_block
from geartrain.strategies.model_parallel.layer_sharding.verification_model import VerificationModel

_NUM_HEADS_ATTR_PATTERN = re.compile(r"(num_|n_?)\w*heads?|heads")
_HIDDEN_SIZE_ATTR_PATTERN = re.compile(r"(embed|inner|attn)_dim|(hidden|all_head)_size|d_model|n_embd|dim")


def common_parent_module(probe: VerificationModel, names: Sequence[str]) -> str:
    """Return the innermost module that contains all modules `names` and has its own forward called."""
    path = names[0]
    while path:
        if probe.calls[path] and all(name.startswith(f"{path}.") for name in names):
            break
        path = path.rpartition(".")[0]
    return path


def search_tp_shardings(
    probe: VerificationModel, empty: TensorParallelSplit, pairs: Sequence[TensorParallelLinearPair], size: int
) -> tuple[TensorParallelSplit, list[tuple[TensorParallelLinearPair, str]]]:
    """Add to `empty` the cheapest tensor-parallel sharding of each pair of linear layers that keeps the output.

    Also return remarks on the layer pairs that could not be fully sharded.
    """
    candidates = [list(_candidate_shardings(probe, empty.module, pair, size)) for pair in pairs]
    # One check suffices if the cheapest sharding of every pair works.
    cheapest = tuple(options[0] for options in candidates)
    with suppress(SplitMismatchError):
        return verify_tp_split(probe, replace(empty, pairs=cheapest), size), []

    split = empty
    remarks = []
    for pair, options in zip(pairs, candidates, strict=True):
        for option in options:
            try:
                split = verify_tp_split(probe, replace(split, pairs=(*split.pairs, option)), size)
            except SplitMismatchError as error:
                if option is options[-1]:
                    remarks.append((pair, f"left unsplit, because {error} when split"))
                continue
            if option.gather_colwise_output:
                reason = "the code after it needs all features, as after a fused projection"
                remarks.append((pair, f"split with an all-gather, because {reason}"))
            break
    return split, remarks


def verify_tp_split(probe: VerificationModel, split: TensorParallelSplit, size: int) -> TensorParallelSplit:
    """Verify a tensor-parallel split and add the gradient all-reduces it needs, or raise `SplitMismatchError`."""
    outer = []
    if split.sequence_parallel:
        outer.append(SequenceParallelSplit(module=split.module, axes=split.axes))
    split = replace(split, partial_parameters=())
    try:
        verify_sharded_block(probe, [split, *outer], size)
    except SplitMismatchError as error:
        if not error.partial_parameters:
            raise
        # The first attempt has shown which gradients each rank computes only in part, such as that of a shared norm.
        split = replace(split, partial_parameters=error.partial_parameters)
        verify_sharded_block(probe, [split, *outer], size)
    return split


def _candidate_shardings(
    probe: VerificationModel, block: str, pair: TensorParallelLinearPair, size: int
) -> Iterator[ColumnRowLinearPair]:
    """Yield candidate tensor-parallel shardings of a column/row-parallel layer pair, cheapest first.

    Attributes to divide by the group size, like `num_heads`, are guessed by name, so each candidate must be verified.
    """

    def relative(name: str) -> str:
        return name.removeprefix(block).removeprefix(".")

    column_owner = common_parent_module(probe, pair.columns)
    plain = ColumnRowLinearPair(
        columns=tuple(relative(name) for name in pair.columns),
        rows=tuple(relative(name) for name in pair.rows),
        parent_module=relative(common_parent_module(probe, (*pair.columns, *pair.rows))),
        colwise_parent_module=relative(column_owner),
    )
    yield plain
    attributes = vars(probe.model.get_submodule(column_owner))
    divisible = [name for name, value in attributes.items() if type(value) is int and value % size == 0]
    heads = tuple(name for name in divisible if _NUM_HEADS_ATTR_PATTERN.fullmatch(name))
    widths = tuple(name for name in divisible if _HIDDEN_SIZE_ATTR_PATTERN.fullmatch(name))
    if heads:
        yield replace(plain, attrs_divided_by_tp=heads)
        if widths:
            yield replace(plain, attrs_divided_by_tp=(*heads, *widths))
    yield replace(plain, gather_colwise_output=True)
