"""The bar of a long transfer."""

import io
import os

import pytest

from geartrain.pool import transfer_bar
from geartrain.pool.transfer_bar import TransferBar


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_long_transfer_is_shown_and_the_terminal_is_restored(is_terminal, monkeypatch):
    screen = io.StringIO()
    bar = TransferBar(screen)
    if is_terminal:
        monkeypatch.setattr(bar, "_terminal_size", lambda: os.terminal_size((80, 24)))

    def draw(now, **fractions):
        monkeypatch.setattr(transfer_bar.time, "monotonic", lambda: now)
        start = screen.tell()
        for name, fraction in fractions.items():
            bar.update(name, fraction)
        bar.draw()
        return screen.getvalue()[start:]

    assert draw(0, laptop=0.0, attic=0.0) + draw(1, laptop=0.1) == ""
    assert ("laptop [#####---------------] 25 %, 31 s left" in draw(10, laptop=0.25, attic=0.5)) == is_terminal
    assert ("attic" in draw(11, laptop=None)) == is_terminal
    assert ("\x1b[r" in draw(20)) == is_terminal  # attic has fallen silent
    assert draw(21) == ""
