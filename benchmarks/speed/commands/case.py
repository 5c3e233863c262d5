"""What the benchmark times, and the temporary folder in which it does so."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.results import ROOT

Work = Callable[[], object]


class Workspace(ExitStack):
    """A folder with its own pool and cache. Whatever a case starts is registered here, and ends with it."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.environment = {
            **os.environ,
            "GEARTRAIN_POOL": str(self.folder / "pool"),
            "XDG_STATE_HOME": str(self.folder / "state"),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
        }
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def new_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.folder))

    def python(self, *arguments: object, cwd: Path | None = None, **variables: str) -> Work:
        """Return a function that runs a new interpreter."""
        command = [sys.executable, *map(str, arguments)]

        def run() -> None:
            environment = self.environment | variables
            done = subprocess.run(command, cwd=cwd or self.folder, env=environment, capture_output=True, text=True)
            if done.returncode:
                raise RuntimeError(f"{command} has failed:\n{done.stdout}{done.stderr}")

        return run

    def command(self, *arguments: object, cwd: Path | None = None, **variables: str) -> Work:
        """The same for a command of geartrain."""
        return self.python("-m", "geartrain", *arguments, cwd=cwd, **variables)


Prepare = Callable[[Workspace, int], tuple[Work, Work]]


@dataclass(frozen=True)
class Case:
    """One way to call an interface.

    Attributes:
        interface: A command, such as "geartrain status", or a function, such as "gt.train".
        input: Describes the input, with `{}` for its size.
        size: That of the small input. None if the interface has no input that could grow.
        prepare: Takes a size, and returns our work and that of the baseline.
    """

    interface: str
    input: str
    size: int | None
    baseline: str
    prepare: Prepare
