"""The `geartrain` command-line interface.

Exit codes: 0 success; 1 a run failed or output could not be written; 2 invalid request; 75 pre-empted; 130 Ctrl-C.

Imports are deferred until `main` runs, so that Ctrl-C during a slow import is handled cleanly.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FrameType

__all__ = ["main"]

_UNWIND_SECONDS = 0.3  # far more than an exception needs to leave an import


def main(args: Sequence[str] | None = None) -> None:
    """Run a command and exit with its exit code. User errors print one message, never a traceback."""
    try:
        with _handle_sigint_during_import(), _unwrap_interrupt():
            _run_command(list(sys.argv[1:] if args is None else args))
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(130)


@contextmanager
def _handle_sigint_during_import() -> Iterator[None]:
    """Keep Ctrl-C from being lost in an import.

    The native code of PyTorch and NumPy does not survive an exception. Nothing has run before them, so this exits.
    """
    import signal
    import threading
    from os import _exit  # bound now, because commands may patch os._exit

    def on_sigint(signum: int, frame: FrameType | None) -> None:
        specs = (getattr(sys.modules.get(name), "__spec__", None) for name in ("numpy", "torch"))
        if any(getattr(spec, "_initializing", False) for spec in specs):
            print("interrupted", file=sys.stderr, flush=True)
            _exit(130)
        interrupt = KeyboardInterrupt()
        importer = _find_importer(frame)
        if importer is not None:
            timer = threading.Timer(_UNWIND_SECONDS, _repeat_if_swallowed, (interrupt, importer))
            timer.daemon = True
            timer.start()
        raise interrupt

    is_main_thread = threading.current_thread() is threading.main_thread()
    install_handler = is_main_thread and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    try:
        if install_handler:
            signal.signal(signal.SIGINT, on_sigint)
        yield
    finally:
        if install_handler:
            signal.signal(signal.SIGINT, signal.default_int_handler)


@contextmanager
def _unwrap_interrupt() -> Iterator[None]:
    """Undo the wrapping of Ctrl-C in another error, as by Python 3.11 in `__set_name__` and by pybind11 in imports."""
    try:
        yield
    except (RuntimeError, ImportError) as error:
        if isinstance(error.__cause__, KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _find_importer(frame: FrameType | None) -> FrameType | None:
    """Return the frame that began the outermost import in progress, or None if there is none."""
    importer = None
    while frame is not None:
        if frame.f_code.co_name == "_find_and_load":
            importer = frame.f_back
        frame = frame.f_back
    while importer is not None and importer.f_code.co_filename.startswith("<frozen importlib"):
        importer = importer.f_back  # Python leaves these frames out of tracebacks
    return importer


def _repeat_if_swallowed(interrupt: KeyboardInterrupt, importer: FrameType) -> None:
    """Send Ctrl-C again if it has not left the import. Libraries try their optional imports with a bare `except`."""
    import signal
    import threading
    import traceback

    reached = [frame for frame, _ in traceback.walk_tb(interrupt.__traceback__)]
    if importer not in reached:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)  # this also ends a wait there


def _run_command(args: list[str]) -> None:
    from geartrain.cli.output import escape_unencodable_output, flush_stdout, unset_invalid_terminal_sizes

    unset_invalid_terminal_sizes()
    escape_unencodable_output()
    from geartrain.cli.startup import import_with_gc_paused

    import_with_gc_paused("geartrain.cli.app")
    from geartrain.cli.app import COMMANDS, make_app
    from geartrain.cli.errors import report_error
    from geartrain.cli.output import format_own_warnings_plainly, print_notes
    from geartrain.common.options import options_as_flags
    from geartrain.common.usercode.trust_policy import trust_command_line_scripts

    # Shell completion passes the words in the environment.
    app = make_app(COMMANDS if "_GEARTRAIN_COMPLETE" in os.environ else args)
    try:
        try:
            with (
                _unwrap_interrupt(),
                format_own_warnings_plainly(),
                trust_command_line_scripts(args, print_notes),
            ):
                app(args, prog_name="geartrain")
        finally:
            flush_stdout()
    except Exception as error:
        with options_as_flags():
            sys.exit(report_error(error))
