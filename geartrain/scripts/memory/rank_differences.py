"""Finds signs that ranks without a process need more memory than the one that stands for them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from geartrain.perf.trace.script_memory import RankDifference

_MOVE_TO_FIRST_GPU = re.compile(r"""\.to\(["']cuda:0["']|\.cuda\(0\)""")
_TEST_FOR_LAST_RANK = re.compile(r"(rank|process_index)(\(\))? *== *[\w.()]+ *- *1\b|is_last_process", re.IGNORECASE)
_MIN_EVEN_SHARE = 0.9


def find_rank_difference(source: str, optimizers: Iterable[Any], has_unknown_split: bool) -> RankDifference | None:
    """Return why other ranks should run too, or None.

    Args:
        source: The text of the script's running files.
        optimizers: Those of this rank.
        has_unknown_split: See `BatchScanner`.
    """
    code = re.sub(r"#.*", "", source)
    if has_unknown_split:
        return RankDifference("batch shapes vary, and other ranks may get larger ones")
    if any(map(_has_small_share, optimizers)):
        return RankDifference("other ranks hold more of the optimizer's state")
    if _MOVE_TO_FIRST_GPU.search(code):
        return RankDifference("other ranks may also put tensors on cuda:0")
    if _TEST_FOR_LAST_RANK.search(code):
        return RankDifference("the last rank has code of its own", only_last=True)
    return None


def _has_small_share(optimizer: Any) -> bool:
    """`ZeroRedundancyOptimizer` deals out whole parameters, including frozen ones, which have no state."""
    local = getattr(optimizer, "optim", None)
    if type(optimizer).__name__ != "ZeroRedundancyOptimizer" or not hasattr(local, "param_groups"):
        return False
    world_size: int = optimizer.world_size
    return _trained_elements(local) < _MIN_EVEN_SHARE * _trained_elements(optimizer) / world_size


def _trained_elements(optimizer: Any) -> int:
    return sum(param.numel() for group in optimizer.param_groups for param in group["params"] if param.requires_grad)
