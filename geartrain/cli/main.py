"""The `geartrain` command-line interface.

Exit codes: 0 success; 1 a run failed or output could not be written; 2 invalid request; 75 pre-empted; 130 Ctrl-C.

Imports are deferred until `main` runs, so that Ctrl-C during one of them prints no traceback.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from geartrain.cli.startup import import_at_startup, sigint_ends_process

__all__ = ["main"]


def main(args: Sequence[str] | None = None) -> None:
    """Run a command and exit with its exit code. User errors print one message, never a traceback."""
    try:
        _run_command(list(sys.argv[1:] if args is None else args))
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(130)


@contextmanager
def _unwrap_interrupt() -> Iterator[None]:
    """Undo the wrapping of Ctrl-C in another error, as by Python 3.11 in `__set_name__` and by pybind11 in imports."""
    try:
        yield
    except (RuntimeError, ImportError) as error:
        if isinstance(error.__cause__, KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _run_command(args: list[str]) -> None:
    with sigint_ends_process():
        from geartrain.cli import output

        output.unset_invalid_terminal_sizes()
        output.escape_unencodable_output()
        import_at_startup("geartrain.cli.app")
        from geartrain.cli.app import COMMANDS, make_app
        from geartrain.cli.errors import report_error
        from geartrain.common.options import options_as_flags
        from geartrain.common.usercode.trust_policy import trust_command_line_scripts

    # Shell completion passes the words in the environment.
    app = make_app(COMMANDS if "_GEARTRAIN_COMPLETE" in os.environ else args)
    try:
        try:
            with (
                _unwrap_interrupt(),
                output.format_own_warnings_plainly(),
                trust_command_line_scripts(args, output.print_notes),
            ):
                app(args, prog_name="geartrain")
        finally:
            output.flush_stdout()
    except Exception as error:
        with options_as_flags():
            sys.exit(report_error(error))
