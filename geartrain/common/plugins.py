"""What the package has by name, together with what other installed packages add to it.

They name their classes as entry points in their pyproject.toml:

    [project.entry-points."geartrain.strategies"]
    star = "my_package.star:Star"
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from importlib.metadata import EntryPoint, entry_points
from typing import Any, TypeVar

_Entry = TypeVar("_Entry")


class WithAddOns(Mapping[str, _Entry]):
    """Name -> entry, the package's own first.

    Other packages are looked for when a name is not one of the package's own, or all are listed. One that cannot be
    used is left out with a warning that names it.

    Args:
        own: those of the package.
        group: of entry points.
        base: what their classes derive from. Each has its name as the attribute `name`.
        entry: makes the entry of a class.
    """

    def __init__(
        self, own: Mapping[str, _Entry], group: str, base: type[Any], entry: Callable[[type[Any]], _Entry]
    ) -> None:
        self.own, self._group, self._base, self._entry = own, group, base, entry
        self._added: dict[str, _Entry] | None = None

    def __getitem__(self, name: str) -> _Entry:
        return self.own[name] if name in self.own else self._others()[name]

    def __iter__(self) -> Iterator[str]:
        yield from self.own
        yield from self._others()

    def __len__(self) -> int:
        return len(self.own) + len(self._others())

    def _others(self) -> Mapping[str, _Entry]:
        if self._added is None:
            self._added = {}  # a package that looks something up while it is loaded finds the package's own
            for point in sorted(entry_points(group=self._group), key=lambda point: point.name):
                self._add(point, self._added)
        return self._added

    def _add(self, point: EntryPoint, added: dict[str, _Entry]) -> None:
        try:
            kind = point.load()
            if not (isinstance(kind, type) and issubclass(kind, self._base)):
                reason = f"{point.value} is not a subclass of {self._base.__name__}"
            elif getattr(kind, "name", None) != point.name:
                reason = f"its class has the name {getattr(kind, 'name', None)!r}; both must be the same"
            elif point.name in self.own or point.name in added:
                reason = "there is another one of this name"
            else:
                added[point.name] = self._entry(kind)
                return
        except Exception as error:  # another package's code
            reason = f"{type(error).__name__}: {error}"
        package = point.dist.name if point.dist else "an installed package"
        warnings.warn(f"{point.name!r} of {package} ({self._group}) is left out: {reason}", stacklevel=2)
