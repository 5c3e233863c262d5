"""Runs a copy of a job's script beside the main node's, and says why it has failed. It does not import PyTorch."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.common.redaction import redact_secrets
from geartrain.pool.environment import CARD_VARIABLE, RESUME_VARIABLE, script_environment
from geartrain.pool.job_folder import CopyContent, JobFolder
from geartrain.pool.processes import ScriptProcesses, find_python, is_python

MAX_ERROR_LENGTH = 600

_POLL_SECONDS = 0.1
_LEAVE_SECONDS = 5.0
_LOG_TAIL_BYTES = 2**14
_EXCEPTION_LINE = re.compile(r"^(?:\[rank\d+\]: )?((?:\w+\.)*\w*(?:Error|Exception)\b.*(?:\n {2}\S.*)*)", re.MULTILINE)
_HUB_ACCESS = (
    "to give that machine access, run `hf auth login` there, with an account that may read it; "
    "or `geartrain run --env HF_TOKEN` shows your token to the whole pool"
)


@dataclass(frozen=True)
class HelperNode:
    """One start of the script in `folder`, whose output goes to `log`. With `card`, it sees only that GPU."""

    folder: JobFolder
    log: Path
    card: str | None = None

    async def unpack(self, copy: CopyContent, kept_cache: Path) -> None:
        """Run `JobFolder.unpack` in a thread. That cannot be cancelled, and must end before the folder is deleted."""
        unpacking = asyncio.create_task(asyncio.to_thread(self.folder.unpack, copy, kept_cache))
        try:
            await asyncio.shield(unpacking)
        finally:
            await asyncio.wait([unpacking])

    def start(self, workers: int | Sequence[Mapping[str, str]], *, invite_file: Path | None) -> ScriptProcesses:
        """Start the script's processes, with `invite_file` as a node of an elastic job. See `ScriptProcesses`."""
        manifest = self.folder.manifest
        end_file = None if invite_file is None else self.folder.end_file
        environment = os.environ | manifest.environment
        environment |= script_environment(environment, end_file=end_file, strategy=manifest.strategy)
        environment |= self.folder.variables() | {"PYTHONUNBUFFERED": "1"}
        for name in ("GEARTRAIN_JOIN", "GEARTRAIN_MAIN", RESUME_VARIABLE):
            environment.pop(name, None)
        if invite_file is not None:
            environment["GEARTRAIN_JOIN"] = str(invite_file)
        if self.card is not None:
            environment.update({CARD_VARIABLE: self.card, "CUDA_VISIBLE_DEVICES": self.card})
        command = _local_command(manifest.command)
        with self.log.open("wb") as log:
            return ScriptProcesses(command, environment, workers, folder=self.folder.working, log=log)

    async def wait(self, script: ScriptProcesses) -> str | None:
        """Wait until an elastic job's node has ended, and return why it has failed, if it has."""
        await supervise(script, self.folder.end_file.exists)
        code = script.poll()
        return self.describe_failure(code) if code and not self.folder.end_file.exists() else None

    def describe_failure(self, code: int) -> str:
        """Return the error with which the output ends, and what to do about it on this machine."""
        if code == 128 + signal.SIGKILL:
            return "its process was killed, perhaps because the machine ran out of memory"
        with self.log.open("rb") as log:
            log.seek(max(0, self.log.stat().st_size - _LOG_TAIL_BYTES))
            text = log.read().decode(errors="replace").strip()
        manifest = self.folder.manifest
        text = redact_secrets(self.folder.with_main_paths(text), manifest.secret_values)
        errors = _EXCEPTION_LINE.findall(text)
        last_line = text.splitlines()[-1].strip() if text else "no output"
        problem = (errors[-1] if errors else f"exit code {code}, after: {last_line}")[: MAX_ERROR_LENGTH - 170]
        if "No module named" in problem:
            problem = problem.removeprefix("ModuleNotFoundError: ")
            program = _local_command(manifest.command)[0]
            if is_python(program):
                return f"{problem}\n  install it on that machine, for {program}"
            return f"{problem}\n  add it to the environment that {program} uses on that machine"
        if re.search("GatedRepoError|gated (?:repo|dataset)", "\n".join(errors[-3:])):
            return f"{problem}\n  {_HUB_ACCESS}"
        return problem


def _local_command(command: Sequence[str]) -> list[str]:
    """Return a manifest's command with this machine's interpreter."""
    if command[0] == "python":
        return [find_python(), *command[1:]]
    return [find_python(), *command] if command[0].endswith(".py") else list(command)


async def supervise(script: ScriptProcesses, is_over: Callable[[], bool]) -> None:
    """Wait until the processes end or their work is over, and leave none of them behind."""
    try:
        while script.poll() is None and not is_over():
            await asyncio.sleep(_POLL_SECONDS)
    except asyncio.CancelledError:
        script.send_signal(signal.SIGTERM)  # a node that says goodbye spares the others a wait
        deadline = time.monotonic() + _LEAVE_SECONDS
        while script.poll() is None and not is_over() and time.monotonic() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
        raise
    finally:
        script.kill()
