"""Work that comes again with every step: its operations are looked at once, and charged from their record afterwards.

Looking at an operation takes Python longer than running it where models are small. What a program says of a stretch
(`charging.repeats`) is believed, with one check: a stretch in which its rank called into the simulated world, or
charged something itself, outside of `charging.apart`, is looked at operation by operation for good.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING

from geartrain.perf.capture import accounting
from geartrain.perf.capture.accounting import Works

if TYPE_CHECKING:
    from geartrain.engines.simulated.compute import ChargeMode

Record = tuple[Works, ...]
"""Work between the places that are `apart`."""

MOST = 256
"""Stretches of one rank that are remembered (chosen): batches may have another shape each time."""


class Repeats:
    """The records of one activity. See `charging.Memory`.

    Args:
        mode: looks at its operations.
    """

    def __init__(self, mode: ChargeMode) -> None:
        self._mode = mode
        self._records: dict[Hashable, Record | None] = {}
        self.inside: accounting.Stretch | None = None

    def stretch(self, key: Hashable) -> Stretch | None:
        """See `charging.Memory`; None too for a stretch that has broken its word, and inside another one."""
        if self.inside is not None or self._mode.resting:
            return None
        if key in self._records:
            record = self._records[key]
            return None if record is None else _Played(self._mode, self, record)
        return _Recorded(self._mode, self, key) if len(self._records) < MOST else None

    def keep(self, key: Hashable, record: Record | None) -> None:
        """Remember a stretch; None: it has broken its word."""
        self._records[key] = record


class Stretch:
    """See `charging.Stretch`."""

    def __init__(self, mode: ChargeMode, repeats: Repeats) -> None:
        self._mode, self._repeats = mode, repeats

    def __enter__(self) -> None:
        self.come_back()

    def __exit__(self, *error: object) -> None:
        self.leave()
        if error[0] is None:
            self.end()

    def leave(self) -> None:
        """What follows is apart, or behind the end."""
        self._repeats.inside = None

    def come_back(self) -> None:
        """What follows is in the stretch."""
        self._repeats.inside = self

    def end(self) -> None:
        """It has come to its end without an error."""


class _Recorded(Stretch):
    """Seen for the first time."""

    def __init__(self, mode: ChargeMode, repeats: Repeats, key: Hashable) -> None:
        super().__init__(mode, repeats)
        self._key, self._parts, self._kept_word = key, list[Works](), True

    def come_back(self) -> None:
        super().come_back()
        self._calls, self._mode.written = self._mode.calls(), []

    def leave(self) -> None:
        super().leave()
        written, self._mode.written = self._mode.written, None
        assert written is not None, "the part began with an empty list"
        self._kept_word &= self._mode.calls() == self._calls
        self._parts.append(Works(tuple(written)))

    def end(self) -> None:
        self._repeats.keep(self._key, tuple(self._parts) if self._kept_word else None)


class _Played(Stretch):
    """Charged from its record."""

    def __init__(self, mode: ChargeMode, repeats: Repeats, record: Record) -> None:
        super().__init__(mode, repeats)
        self._parts = iter(record)

    def come_back(self) -> None:
        super().come_back()
        self._mode.hide()

    def leave(self) -> None:
        super().leave()
        self._mode.show()
        self._mode.charge_all(next(self._parts))

    def end(self) -> None:
        assert next(self._parts, None) is None, "a stretch that was said to repeat was shorter than before"
