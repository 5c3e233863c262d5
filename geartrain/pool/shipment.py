"""Decides what a job sends to other machines: its files, its command and its variables, without their secrets."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.common.invite_redaction import REDACTED
from geartrain.common.redaction import redact_arguments
from geartrain.pool.files import FileSource
from geartrain.pool.messages import Manifest
from geartrain.pool.missing_inputs import advise_on_inputs
from geartrain.pool.processes import is_python
from geartrain.pool.run_record import LastRunRecord, RecordFile, RunRequest
from geartrain.pool.secret_files import SecretSearch
from geartrain.pool.seeds import JobSeeds
from geartrain.pool.selection import FileSelection, home_folder

_LAST_SAVE_NS = 30 * 10**9  # for which a script may still write after its launcher was killed
_SHOWN_SECRETS = 2


class Shipment:
    """What a request in the working folder would send. The constructor writes nothing, so it also serves a dry run.

    Args:
        node_command: What the other machines should run.

    Attributes:
        command: `node_command` with the paths of other machines, and without the secrets that no variable sends.
        secret_arguments: Names each argument from which a secret was removed.
        outputs: See `FileSelection`.
        job_variables: Internal environment variables, which the main node's processes need too.

    Raises:
        ConfigurationError: If there are too many files, or something that the request names is missing.
    """

    def __init__(self, request: RunRequest, node_command: Sequence[str]) -> None:
        for name in request.variables:
            if name not in os.environ:
                raise ConfigurationError("cannot send the variable {!r}, because it is not set; give its name", name)
        self.request = request
        self._folder = Path.cwd()
        self.job_variables: dict[str, str] = {}
        self.variables = {name: os.environ[name] for name in request.variables}
        self._arguments = redact_arguments(node_command, kept=self.variables.values())
        self.secret_arguments = [
            f"argument {index}" for index, word in enumerate(node_command) if word != self._arguments[index]
        ]
        if is_python(self._arguments[0]):
            self._arguments[0] = "python"

        self.record_file = RecordFile.of_working_folder(request.command_hash)
        record = self.record_file.read()
        self._known_hashes = record.hashes
        self.outputs = record.outputs
        if record.open_run is not None:
            self.outputs = self.find_outputs(record, self.record_file.path.stat().st_mtime_ns + _LAST_SAVE_NS)
        self.selection = self._select_files(self.outputs)
        self._add_checkpoints(self.selection)
        self.selection.check_size()
        self.search = SecretSearch(record.searched)
        self.selection.hold_back_secrets(self.search)
        self.command = self.selection.arguments

    def create_manifest(self, source: FileSource, seeds: JobSeeds) -> Manifest:
        """Offer the files through `source`, and return their list."""
        return Manifest(
            command=tuple(self.command),
            files=source.add_files(self.selection.files, self._known_hashes),
            working_folder=_portable_parts(self._folder),
            home=_portable_parts(home_folder()) if self.selection.home_paths else (),
            home_paths=tuple(sorted(filter(_is_portable, self.selection.home_paths))),
            environment=self.variables | self.job_variables,
            strategy=self.request.strategy,
            seeds=seeds,
        )

    def renewed(self) -> Shipment:
        """Return what a fixed job sends when it starts again."""
        return self

    def find_outputs(self, record: LastRunRecord, until_ns: float = math.inf) -> dict[str, int]:
        """Return the record's `outputs`, with those that its open run has written by `until_ns`."""
        if record.open_run is None:
            return record.outputs
        outputs = record.outputs | self._select_files(record.outputs).outputs_since(record.open_run, until_ns)
        return {name: time for name, time in outputs.items() if os.path.exists(name)}

    def describe_secrets(self) -> str:
        """Name the secrets that are held back, as in "a.ipynb, b.txt and 3 more (secrets)", or return ""."""
        names = [*sorted(self.selection.secrets), *self.secret_arguments]
        if len(names) > _SHOWN_SECRETS:
            return f"{', '.join(names[:_SHOWN_SECRETS])} and {len(names) - _SHOWN_SECRETS} more (secrets)"
        return f"{' and '.join(names)} (secret)" if names else ""

    def advise(self, error: str) -> list[str]:
        """Return what the user could also send, given the error of another machine."""
        advice = advise_on_inputs(error, self.selection)
        if "No module named" in error:
            if "PYTHONPATH" in os.environ.keys() - self.variables:
                advice.append("or, if it is on your PYTHONPATH, use `geartrain run --env PYTHONPATH`")
        elif self.secret_arguments:
            advice.append(f"a secret argument was {REDACTED}; `geartrain run --env NAME` sends it if NAME holds it")
        return advice

    def _add_checkpoints(self, selection: FileSelection) -> None:
        """geartrain's own jobs get their state from the main node, so they add none."""

    def _select_files(self, outputs: dict[str, int]) -> FileSelection:
        include, exclude = self.request.include, self.request.exclude
        return FileSelection(self._folder, self._arguments, include=include, exclude=exclude, outputs=outputs)


def _is_portable(name: str) -> bool:
    return name.isprintable() and "\\" not in name


def _portable_parts(folder: Path) -> tuple[str, ...]:
    return tuple(part if _is_portable(part) else "_" for part in folder.parts[1:])
