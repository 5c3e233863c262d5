"""Where the command line writes: results on standard output, progress and complaints on standard error."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from geartrain.api.progress import shown
from geartrain.common.errors import OutputError, TaskError
from geartrain.common.write import make_folder, used_alone
from geartrain.perf.trace.progress import Progress

_CONTROL = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160)) if chr(code) not in "\n\t"}


class _Console(Console):
    """Shows control characters in place of obeying them: names in files may hold some that rewrite the screen."""

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(text.translate(_CONTROL), **options)


def results() -> Console:
    """Standard output, for people."""
    return _Console(highlight=False)


def notices() -> Console:
    """Standard error."""
    return _Console(stderr=True, highlight=False)


def complain(error: Exception) -> None:
    """One message in red, named after the error's class; text of the user's is never read as markup."""
    notices().print(f"{type(error).__name__}: {error}", style="red", markup=False, soft_wrap=True)


def tell(*lines: str) -> None:
    """Lines on standard error that a reader of the results should know."""
    for line in lines:
        notices().print(line, style="dim", markup=False, soft_wrap=True)


@contextmanager
def writing_to(folder: Path | None) -> Iterator[None]:
    """Around what computes and writes its results to a folder, if there is one: writable, and no other run in it."""
    if folder is None:
        yield
        return
    make_folder(folder)
    with used_alone(folder):
        yield


def kept(write: Callable[[], object]) -> bool:
    """Write what was computed, after it was printed; False, with a complaint, where it cannot be written."""
    try:
        write()
    except (OutputError, TaskError) as error:
        complain(error)
        return False
    return True


def print_json(value: Any) -> None:
    """JSON on standard output and nothing else there."""
    from geartrain.perf.trace.files import plain  # loads numpy, which a command that prints text may do without

    json.dump(plain(value), sys.stdout, indent=2, allow_nan=False)
    sys.stdout.write("\n")
    sys.stdout.flush()


def told(total: int) -> AbstractContextManager[Progress]:
    """Tells on standard error how a grid of so many runs goes on: a bar on a terminal, else lines."""
    return shown(total, notices())
