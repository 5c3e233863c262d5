"""Runs the commands of a pool as several machines would, each with its own folders."""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from geartrain.pool.server import JobServer
from tests.job_server import require_nats_server

PATIENCE = 200

# The pool's own commands must work without PyTorch. `find_spec` still sees it, so scripts get this interpreter.
PROGRAM = """
import sys
from geartrain.cli.main import main
from geartrain.cli.startup import import_nats_client
import_nats_client()
from geartrain.pool import machine
machine.FIRST_BACKOFF_SECONDS = 1.0
try:
    main()
finally:
    assert "torch" not in sys.modules or (sys.argv[1] == "train" and "--pool" not in sys.argv)
"""


class Command:
    """A running `geartrain` command, whose two output streams go to one file."""

    def __init__(self, process, log_path):
        self.process = process
        self.log_path = log_path

    @property
    def output(self):
        """The output so far, without line breaks."""
        return " ".join(self.log_path.read_text(errors="replace").split())

    @property
    def invite(self):
        return re.search(r"gt1-\S+", self.output)[0]

    def wait_for(self, text, count=1):
        deadline = time.monotonic() + PATIENCE
        while True:
            has_ended = self.process.poll() is not None
            if self.output.count(text) >= count:
                return self
            assert not has_ended and time.monotonic() < deadline, f"no {text!r} in:\n{self.log_path.read_text()}"
            time.sleep(0.05)

    def wait(self, code=0):
        assert self.process.wait(PATIENCE) == code, self.log_path.read_text()
        return self


class Machines:
    """A context manager that leaves no process behind. With a `Wan`, each machine is its node of the same name."""

    def __init__(self, root, wan=None):
        require_nats_server()
        self._root = Path(root)
        self._wan = wan
        self._commands = []

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        for command in self._commands:
            command.process.terminate()
        for command in self._commands:
            with suppress(subprocess.TimeoutExpired):
                command.process.wait(20)
            command.process.send_signal(signal.SIGKILL)
            command.process.wait()
        for folder in self._root.glob("*-pool"):
            JobServer(folder).stop_any()
        if kind is not None:
            for path in [*sorted(self._root.glob("*.log")), *self._root.glob("*-pool/machines/*/node.log")]:
                print(f"--- {path}\n{path.read_text(errors='replace')[-4000:]}")

    def folder(self, name):
        """Return a machine's working folder."""
        (self._root / name).mkdir(exist_ok=True)
        return self._root / name

    def start(self, name, *arguments, stdin=subprocess.DEVNULL, **variables):
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "GEARTRAIN_POOL": str(self._root / f"{name}-pool")}
        command = [sys.executable, "-c", PROGRAM, *map(str, arguments)]
        if self._wan is not None:
            command = [*self._wan.prefix(name), *command]
        log_path = self._root / f"{len(self._commands):02}-{name}-{arguments[0]}.log"
        with log_path.open("wb") as log:
            process = subprocess.Popen(
                command, cwd=self.folder(name), env=environment | variables, stdin=stdin, stdout=log, stderr=log
            )
        self._commands.append(Command(process, log_path))
        return self._commands[-1]

    def run(self, name, *arguments, code=0, **options):
        return self.start(name, *arguments, **options).wait(code)

    def add(self, server, name, *options):
        """Invite a machine, and return its `join` command once it has connected."""
        invite = self.run(server, "invite", name, *options).invite
        return self.start(name, "join", invite).wait_for("Connected")
