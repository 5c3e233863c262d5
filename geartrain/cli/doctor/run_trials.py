"""The checks of `geartrain doctor --train` that run a script as users do: through `run`, with a second node."""

from __future__ import annotations

import importlib.util
import json
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

from geartrain.cli.doctor.loopback_nodes import run_on_two_nodes
from geartrain.common.errors import ConfigurationError, RunError
from geartrain.pool.nats_program import find_nats_server

SCRIPT = Path(__file__).with_name("trial_script.py")

_SHOWN_LINES = 3
_VERIFIED = "is verified"


@dataclass(frozen=True)
class RunTrial:
    """One run of `trial_script.py`.

    Attributes:
        tolerance: For the weights' distance from the plain loop's, relative to how far training has moved those.
    """

    strategy: str
    tolerance: float
    model: str = "plain"

    def find_obstacle(self) -> str | None:
        """Return what this machine lacks for it."""
        if self.model == "qlora" and importlib.util.find_spec("bitsandbytes") is None:
            return "this needs bitsandbytes"
        try:
            find_nats_server()
        except ConfigurationError:
            return "this needs nats-server, which `geartrain invite` downloads"
        return None

    def run(self, device: str) -> str:
        """Return a summary if a verified node has helped to train the right model. Raises `RunError` otherwise."""
        # The server's companion outlives it by a moment, and may still write.
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
            project, result_file = Path(temporary, "project"), Path(temporary, "result.json")
            project.mkdir()
            shutil.copyfile(SCRIPT, project / "train.py")
            arguments = ["--strategy", self.strategy, "train.py", device, self.model, str(result_file)]
            output = run_on_two_nodes(arguments, project, Path(temporary))
            result = json.loads(result_file.read_text())
        error, shared = result["weight_error"], result["shared_fraction"]
        if _VERIFIED not in output or shared <= 0:
            problem = "the second node has not helped"
        elif "delay" in self.strategy and not result["has_looked_ahead"]:
            problem = "every step has waited for its exchange"
        elif not error <= self.tolerance:
            problem = f"the weights differ from a plain loop's by {error:.0e}, and the limit is {self.tolerance:.0e}"
        else:
            return f"an audited second node trained {100 * shared:.0f} %, weight error {error:.0e}"
        lines = [line for line in output.splitlines() if line.startswith("geartrain")][-_SHOWN_LINES:]
        raise RunError("{}", "\n  ".join([problem, *lines])) from RuntimeError(output)


TRIALS = {
    "exact run": RunTrial("ddp", 1e-4),
    "16-bit run": RunTrial("ddp:codec=bf16", 5e-3),
    "8-bit run": RunTrial("ddp:codec=int8,adaptive_bits=true", 0.02),
    "4-bit run": RunTrial("ddp:codec=int4,adaptive_bits=true", 0.1),
    "look-ahead": RunTrial("ddp:codec=int4,adaptive_bits=true,delay=1,delay_after=4", 0.1),
    "QLoRA run": RunTrial("ddp", 0.1, model="qlora"),
}
"""The exchanges among which `auto` chooses, by the names of their checks, and QLoRA with a paged 8-bit optimizer."""
