"""Patterns that select modules by qualified name: globs, index ranges like `layers.0-11`, and alternatives `a+b`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import groupby

_INDEX = re.compile(r"(?<!\d)\d+(?![^.])")
_INDEX_RANGE = re.compile(r"(?<!\d)(\d+)-(\d+)(?![^.])")


@lru_cache(maxsize=2**16)
def matches_module(pattern: str, name: str) -> bool:
    """Return whether `pattern` matches the module or parameter `name`, or one of its ancestors.

    Example:
        >>> matches_module("head+layers.8-11", "layers.10.mlp"), matches_module("layers.8-11", "layers.1")
        (True, False)
    """
    if "+" in pattern:
        return any(matches_module(alternative, name) for alternative in pattern.split("+"))
    if span := _INDEX_RANGE.search(pattern):
        indices = [index for index in _INDEX.findall(name) if int(span[1]) <= int(index) <= int(span[2])]
        return any(matches_module(_INDEX_RANGE.sub(index, pattern, count=1), name) for index in indices)
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")


def format_module_pattern(names: Iterable[str]) -> str:
    """Return a short pattern that selects exactly the modules `names`.

    Example:
        >>> format_module_pattern(["layers.0.mlp", "layers.1.mlp", "layers.2.mlp", "layers.5.mlp", "head"])
        'head+layers.0-2.mlp+layers.5.mlp'
    """
    alternatives = []
    indices_by_affixes = dict[tuple[str, str], list[int]]()
    for name in names:
        if index := _INDEX.search(name):
            indices_by_affixes.setdefault((name[: index.start()], name[index.end() :]), []).append(int(index[0]))
        else:
            alternatives.append(name)
    for (prefix, suffix), indices in indices_by_affixes.items():
        for _, run in groupby(enumerate(sorted(indices)), lambda pair: pair[1] - pair[0]):
            first, *rest = (index for _, index in run)
            alternatives.append(f"{prefix}{first}-{rest[-1]}{suffix}" if rest else f"{prefix}{first}{suffix}")
    return "+".join(alternatives)
