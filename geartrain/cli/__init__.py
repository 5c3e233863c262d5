"""The command line: few verbs, few flags.

Exit codes: 0 all went well; 1 something failed while ranks ran, or could not be written; 2 what was asked for cannot
be; 130 Ctrl-C.

Nothing is imported here before `main` runs, so that Ctrl-C while modules are loaded is answered like any other.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

__all__ = ["main"]

SCRIPTS = (["emulate"], ["run"], ["simulate"])
"""Commands that run a program of the user's own, which names what it likes."""


def main(args: Sequence[str] | None = None) -> None:
    """Run a command and leave with its exit code. What the user got wrong is one message, never a traceback."""
    try:
        with _answering_while_loading():
            _run(list(sys.argv[1:] if args is None else args))
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(130)


@contextmanager
def _answering_while_loading() -> Iterator[None]:
    """Ctrl-C ends the program at once while PyTorch or numpy is being loaded: their native parts swallow exceptions."""
    import signal
    import threading
    from os import _exit  # a command may put something else in its place

    def answer(number: int, frame: object) -> None:
        loaded = (getattr(sys.modules.get(name), "__spec__", None) for name in ("numpy", "torch"))
        if any(getattr(spec, "_initializing", False) for spec in loaded):
            print("interrupted", file=sys.stderr, flush=True)
            _exit(130)
        raise KeyboardInterrupt

    ours = threading.current_thread() is threading.main_thread()
    own = ours and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    try:
        if own:
            signal.signal(signal.SIGINT, answer)
        yield
    finally:
        if own:
            signal.signal(signal.SIGINT, signal.default_int_handler)


def _run(words: list[str]) -> None:
    from geartrain.cli.surroundings import flush, print_anything, tidy_environment

    tidy_environment()
    print_anything()
    from geartrain.cli.app import app
    from geartrain.cli.mistakes import leave
    from geartrain.cli.output import tell
    from geartrain.common.usercode.trust import command_line

    try:
        try:
            with nullcontext() if words[:1] in SCRIPTS else command_line(words, tell):
                app(words, prog_name="geartrain")
        finally:
            flush()
    except Exception as error:
        leave(error)
