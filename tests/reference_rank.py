"""Runs a plain PyTorch script as one rank of torchrun, and skips the interpreter's shutdown if it succeeds.

A thread of gloo frees the tensors of a collective after it has woken the caller. If Python is shutting down by then,
the process aborts, even after `destroy_process_group`. Scripts that call `geartrain.init` are protected from this.
"""

import atexit
import os
import runpy
import sys


def main() -> None:
    has_succeeded = False

    @atexit.register  # before the script's own handlers, so that it runs after them
    def exit_without_shutdown() -> None:
        if has_succeeded:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(0)

    del sys.argv[0]
    sys.path[0] = os.path.dirname(sys.argv[0])
    runpy.run_path(sys.argv[0], run_name="__main__")
    has_succeeded = True


if __name__ == "__main__":
    main()
