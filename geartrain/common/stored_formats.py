"""The versions of everything that geartrain stores, and the migrations between them.

A writer calls `stamp`, and a reader calls `upgrade` before it looks at the content, so that all other code knows only
the current version. Migrations work in memory. Code that cannot read a file must neither replace nor delete it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from geartrain.common.errors import ConfigurationError, FormatVersionError, GeartrainError

if TYPE_CHECKING:
    from pydantic import BaseModel

_Model = TypeVar("_Model", bound="BaseModel")


@dataclass(frozen=True, kw_only=True)
class StoredFormat:
    """One kind of stored dictionary.

    Attributes:
        description: What it is, for error messages.
        oldest: The first version that was released. Content without a version has this one.
        migrations: The first converts `oldest` to the next version, and so on. Appending one raises `version`.
        key: The entry that holds the version.
    """

    description: str
    oldest: int = 1
    migrations: tuple[Callable[[dict[str, Any]], dict[str, Any]], ...] = ()
    key: str = "format"

    @property
    def version(self) -> int:
        """The version that this release writes."""
        return self.oldest + len(self.migrations)

    def stamp(self, content: Mapping[str, Any]) -> dict[str, Any]:
        """Return `content` with the current version."""
        return {self.key: self.version, **content}

    def upgrade(self, stored: object, source: str) -> dict[str, Any]:
        """Return `stored` in the current version, without the entry that `stamp` adds.

        Args:
            source: Where it comes from, such as a quoted path.

        Raises:
            FormatVersionError: If this release does not know its version.
            ConfigurationError: If it is damaged. See `with_remedy`.
        """
        if not isinstance(stored, Mapping):
            raise self._damaged(source, f"expected an object, got a {type(stored).__name__}")
        content = dict(stored)
        version = content.pop(self.key, self.oldest)
        if type(version) is not int:
            raise self._damaged(source, f"its {self.key} is not a number")
        if version > self.version:
            raise FormatVersionError(
                f"the {self.description} {source} is from a newer geartrain: it has format {version}, and this release "
                f"reads up to {self.version}\n  upgrade geartrain to use it"
            )
        if version < self.oldest:
            raise FormatVersionError(
                f"the {self.description} {source} has format {version}, and this release reads none before "
                f"{self.oldest}\n  use the version of geartrain that wrote it"
            )
        for migrate in self.migrations[version - self.oldest :]:
            try:
                content = migrate(content)
            except (AttributeError, LookupError, TypeError, ValueError) as error:
                raise self._damaged(source, f"it is not valid in format {version}") from error
        return content

    @contextmanager
    def loading(self, stored: object, source: str) -> Iterator[dict[str, Any]]:
        """Yield the result of `upgrade` for a state that has no schema. If the block cannot use it, it is damaged."""
        remedy = "resume from another checkpoint, or load only its model and optimizer"
        with with_remedy(remedy):
            content = self.upgrade(stored, source)
        try:
            yield content
        except GeartrainError:
            raise
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            reason = f"the entry {error} is missing" if isinstance(error, KeyError) else str(error)
            raise ConfigurationError(
                f"the {self.description} {source} is damaged, or belongs to another job: {reason}\n  {remedy}"
            ) from error

    def dump(self, value: BaseModel) -> str:
        """Return the text of a file for `read`."""
        return json.dumps(self.stamp(value.model_dump()), default=sorted)  # a set becomes a list

    def read(self, path: Path, model: type[_Model], *, remedy: str) -> _Model:
        """Read a JSON file. Errors give the `remedy` for a damaged one, and never quote it, since it may be secret."""
        source = repr(str(path))
        try:
            return model.model_validate(self.upgrade(json.loads(path.read_bytes()), source))
        except FormatVersionError:
            raise
        except OSError as error:
            problem = f"cannot read the {self.description} {source}: {error.strerror}"
        except (ConfigurationError, RecursionError, ValueError):
            problem = f"the {self.description} {source} is damaged"
        raise ConfigurationError(f"{problem}\n  {remedy}")

    def _damaged(self, source: str, reason: str) -> ConfigurationError:
        return ConfigurationError(f"the {self.description} {source} is damaged: {reason}")


@contextmanager
def with_remedy(remedy: str) -> Iterator[None]:
    """Add what the user can do to an error about a damaged file."""
    try:
        yield
    except FormatVersionError:
        raise
    except ConfigurationError as error:
        raise ConfigurationError("{}\n  {}", str(error), remedy) from error


def _add_trainings(record: dict[str, Any]) -> dict[str, Any]:
    """Version 1 kept the trainings in a second file, which only the script can find; see `LastRunRecord`."""
    return {**record, "trainings": None}


def _add_searches_and_seeds(record: dict[str, Any]) -> dict[str, Any]:
    """Version 2 searched only small files for secrets, and did not seed scripts."""
    return {**record, "searched": {}, "seed": None, "trained_seeds": {}}


def _add_nodes(record: dict[str, Any]) -> dict[str, Any]:
    """Version 3 knew only elastic jobs."""
    return {**record, "last_run": record["last_run"] and {**record["last_run"], "nodes": None}}


def _add_end(record: dict[str, Any]) -> dict[str, Any]:
    """Version 4 did not note how the run has ended."""
    return {"is_finished": False, **record}


def _add_workers_to_trials(grid: dict[str, Any]) -> dict[str, Any]:
    """Version 4 tuned only one worker."""
    trials = [{**trial, "workers": 1} for trial in grid.pop("one_worker_trials", [])]
    return {**grid, "trials": trials}


CHECKPOINT = StoredFormat(description="checkpoint", oldest=8)
"""`checkpoint.json`, whose version also stands for the other files of its folder."""

RUN_RESULT = StoredFormat(description="record of a run", oldest=3)
"""`run.json` with its logs, and `history.json`, which is a part of it."""

COMPARISON = StoredFormat(description="description of a grid", oldest=4, migrations=(_add_workers_to_trials,))
"""`grid.json`, whose version also stands for `baselines.json`."""

SEARCH = StoredFormat(description="search")
"""`search.json`."""

JOB_STATE = StoredFormat(description="state", key="geartrain_format")
"""The result of `job.state_dict()`. A strategy chooses the other keys, and could choose "format"."""

EMBEDDED_STATE = StoredFormat(description="job state")
"""Our entry inside a checkpoint of the Trainer or of Lightning."""

STATE_FOLDER = StoredFormat(description="strategy state")
"""`manifest.json`, whose version stands for the folder that we add to such a checkpoint instead."""

POOL = StoredFormat(description="pool file")
"""The credentials of a pool's server, the note about its process, and its lists of machines and recent jobs."""

LAST_RUN = StoredFormat(
    description="record of the last run", migrations=(_add_trainings, _add_searches_and_seeds, _add_nodes, _add_end)
)
"""What `geartrain run` remembers of a working folder."""
