"""What a long computation tells of how it goes on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol


class Progress(Protocol):
    """Told what runs and what is done; a bar, lines, or nothing."""

    def start(self, what: str) -> None: ...

    def done(self, what: str) -> None: ...


class Silent:
    """Tells nothing."""

    def start(self, what: str) -> None:
        return

    def done(self, what: str) -> None:
        return


@contextmanager
def silent() -> Iterator[Progress]:
    """In place of what would show how it goes on."""
    yield Silent()
