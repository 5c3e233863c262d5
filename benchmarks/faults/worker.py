"""The script that torchrun starts in the chaos test: the `geartrain` command, with its output apart from torchrun's."""

import os
import signal
import socket
from pathlib import Path

from benchmarks.faults.nodes import append_output_to
from geartrain.cli.main import main

if __name__ == "__main__":
    # A forked process has inherited torchrun's handlers.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    append_output_to(Path(os.environ["CHAOS_FOLDER"], socket.gethostname()))
    main()
