"""The all-reduce algorithms by name: the backend's, and those built from sends and receives.

The simulator predicts each algorithm's traffic under the same name.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.hierarchical import hierarchical_all_reduce
from geartrain.comm.collectives.recursive_doubling import (
    halving_doubling_all_reduce,
    recursive_doubling_all_reduce,
)
from geartrain.comm.collectives.ring import ring_all_reduce
from geartrain.comm.collectives.tree import tree_all_reduce
from geartrain.common.errors import UnknownNameError

Collective = Callable[..., None]
"""A collective function, called with its tensors followed by the process group."""

NATIVE_ALGORITHM_NAME = "native"
"""Name of the backend's algorithm."""


def _native_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    dist.all_reduce(flat, group=group)


ALL_REDUCES: dict[str, Collective] = {
    NATIVE_ALGORITHM_NAME: _native_all_reduce,
    "ring": ring_all_reduce,
    "halving_doubling": halving_doubling_all_reduce,
    "recursive_doubling": recursive_doubling_all_reduce,
    "tree": tree_all_reduce,
    "hierarchical": hierarchical_all_reduce,
}


def get_all_reduce(name: str, nodes: Sequence[int] = ()) -> Collective:
    """Return the function `f(flat, group)` that sums a tensor in place with the algorithm `name`.

    Args:
        name: A key of `ALL_REDUCES`.
        nodes: Node of each group rank. Required for "hierarchical".

    Example:
        >>> get_all_reduce("ring").__name__
        'ring_all_reduce'
    """
    if name not in ALL_REDUCES:
        raise UnknownNameError("all-reduce algorithm", name, ALL_REDUCES)
    if name == "hierarchical":
        return partial(hierarchical_all_reduce, nodes=tuple(nodes))
    return ALL_REDUCES[name]
