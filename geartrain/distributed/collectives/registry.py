"""Registry of the point-to-point collectives and the backend's, with common signatures.

    all_reduce      f(flat, group)            reduce_scatter  f(output, flat, group)
    broadcast       f(flat, group, root)      all_gather      f(output, shard, group)
    reduce          f(flat, group, root)

`geartrain.perf.comm.p2p_collectives.p2p_traffic` gives each algorithm's traffic under the same name.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch.distributed as dist
from torch import Tensor

from geartrain.common.errors import UnknownNameError
from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single
from geartrain.distributed.collectives.hierarchical import hierarchical_all_reduce
from geartrain.distributed.collectives.recursive_doubling import (
    halving_doubling_all_reduce,
    recursive_doubling_all_reduce,
)
from geartrain.distributed.collectives.ring import ring_all_gather, ring_all_reduce, ring_reduce_scatter
from geartrain.distributed.collectives.tree import tree_all_reduce, tree_broadcast, tree_reduce

Collective = Callable[..., None]
"""A collective function, called with its tensors followed by the process group."""

ALGORITHMS: dict[str, dict[str, Collective]] = {
    "all_reduce": {
        "ring": ring_all_reduce,
        "halving_doubling": halving_doubling_all_reduce,
        "recursive_doubling": recursive_doubling_all_reduce,
        "tree": tree_all_reduce,
        "hierarchical": hierarchical_all_reduce,
    },
    "reduce_scatter": {"ring": ring_reduce_scatter},
    "all_gather": {"ring": ring_all_gather},
    "broadcast": {"tree": tree_broadcast},
    "reduce": {"tree": tree_reduce},
}
"""Collective functions by kind and algorithm. `get_collective` binds `nodes` for "hierarchical"."""

NATIVE_ALGORITHM_NAME = "native"
"""Name of the backend's algorithm. Its reduce-scatter and all-gather require equal shards."""


def get_collective(kind: str, name: str, nodes: Sequence[int] = ()) -> Collective:
    """Return the function that runs collective `kind` with algorithm `name`.

    Args:
        kind, name: Keys of `ALGORITHMS`. `name` may also be `NATIVE_ALGORITHM_NAME`.
        nodes: Node of each group rank. Required for "hierarchical".

    Example:
        >>> get_collective("all_reduce", "ring").__name__
        'ring_all_reduce'
    """
    if kind not in ALGORITHMS:
        raise UnknownNameError("point-to-point collective", kind, ALGORITHMS)
    if name == NATIVE_ALGORITHM_NAME:
        return _BACKEND_COLLECTIVES[kind]
    if name not in ALGORITHMS[kind]:
        raise UnknownNameError(f"point-to-point {kind} algorithm", name, [NATIVE_ALGORITHM_NAME, *ALGORITHMS[kind]])
    function = ALGORITHMS[kind][name]
    if name == "hierarchical":
        return partial(function, nodes=tuple(nodes))
    return function


def _native_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    dist.all_reduce(flat, group=group)


def _native_reduce_scatter(output: Tensor, flat: Tensor, group: dist.ProcessGroup) -> None:
    reduce_scatter_single(output, flat, group=group)


def _native_all_gather(output: Tensor, shard: Tensor, group: dist.ProcessGroup) -> None:
    all_gather_single(output, shard, group=group)


def _native_broadcast(flat: Tensor, group: dist.ProcessGroup, root: int = 0) -> None:
    dist.broadcast(flat, group=group, group_src=root)


def _native_reduce(flat: Tensor, group: dist.ProcessGroup, root: int = 0) -> None:
    dist.reduce(flat, group=group, group_dst=root)


_BACKEND_COLLECTIVES: dict[str, Collective] = {
    "all_reduce": _native_all_reduce,
    "reduce_scatter": _native_reduce_scatter,
    "all_gather": _native_all_gather,
    "broadcast": _native_broadcast,
    "reduce": _native_reduce,
}
