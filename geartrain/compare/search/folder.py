"""The files of a search.

search.json     the arguments, and the outcome of every stretch of training in the race
race/           the checkpoints of the candidates, until the race ends
confirmation/   the comparison of the finalists
winner.toml     the config file for `geartrain train`
trained/        what that command writes; a search never deletes it

A resumed search makes all its decisions again, and reads the stretches that it finds instead of training them.
Only failures are tried again, since their cause may be gone, such as a full disk or a killed process.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, cast

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.output_files import output_folder, remove_outputs, write_files_atomically
from geartrain.common.storage import remove_empty_folders
from geartrain.common.stored_formats import SEARCH, with_remedy
from geartrain.compare.output_folder import OP_TIMINGS_FILE, check_input_files, check_run_folders, diff_configs
from geartrain.compare.saved_task import check_saved_task_is_trusted
from geartrain.compare.search.candidate import Candidate, Curve
from geartrain.core.trace.run_files import checksummed_json, read_checksummed_json

SEARCH_FILE = "search.json"
WINNER_FILE = "winner.toml"
FIGURE_FILE = "race.svg"
RACE_DIR = "race"
CONFIRMATION_DIR = "confirmation"
TRAINED_DIR = "trained"


@dataclass(frozen=True)
class Stretch:
    """A candidate's curve after some more training, and the wall-clock seconds that this took."""

    curve: Curve
    seconds: float


@dataclass(kw_only=True)
class SavedSearch:
    """The content of search.json.

    Attributes:
        arguments: Those of `geartrain.search`, as the command line gives them. None if one was a Python object.
        job, files: All that determines the curves: the options, and the hashes of the user's files by path.
        stretches: By candidate, in the order in which they were trained.
        finalists: What the folder `confirmation` compares.
    """

    arguments: dict[str, Any] | None
    job: dict[str, Any]
    files: dict[str, str]
    stretches: dict[str, list[Stretch]] = field(default_factory=dict)
    finalists: list[str] = field(default_factory=list)


class SearchFolder:
    """The locked output folder of a search."""

    def __init__(self, path: Path, saved: SavedSearch) -> None:
        self.path = path
        self._saved = saved
        self._write()

    def find_stretch(self, candidate: Candidate, steps: int) -> Stretch | None:
        """Return the first saved stretch in which `candidate` has trained for at least `steps`, or has ended."""
        for stretch in self._saved.stretches.get(str(candidate), []):
            if stretch.curve.steps >= steps or stretch.curve.has_ended:
                return stretch
        return None

    def add_stretch(self, candidate: Candidate, stretch: Stretch) -> None:
        """Save the outcome of a stretch. Raises `OutputError` if that fails."""
        self._saved.stretches.setdefault(str(candidate), []).append(stretch)
        self._write()

    def remove_checkpoints(self, candidate: Candidate | None = None) -> None:
        """Delete the files of a candidate, or of all."""
        if candidate is not None:
            remove_outputs(self.path, [f"{RACE_DIR}/{candidate.folder_name}"])
            return
        remove_outputs(self.path, _candidate_folders(self.path))
        remove_empty_folders(self.path / RACE_DIR)

    def set_finalists(self, finalists: list[str]) -> None:
        """Delete the results of other finalists, as a search that is resumed with a larger budget may find."""
        if finalists != self._saved.finalists:
            remove_outputs(self.path, [CONFIRMATION_DIR, WINNER_FILE, FIGURE_FILE])
            self._saved.finalists = finalists
            self._write()

    def _write(self) -> None:
        write_files_atomically({self.path / SEARCH_FILE: checksummed_json(SEARCH.stamp(asdict(self._saved)))})


@contextmanager
def open_search_folder(path: Path, new: SavedSearch, *, resume: bool, overwrite: bool) -> Iterator[SearchFolder]:
    """Lock and prepare the folder. See `output_folder` for the errors.

    Raises:
        ConfigurationError: If the search to resume had another job, or other files.
    """
    names = [SEARCH_FILE, WINNER_FILE, FIGURE_FILE, OP_TIMINGS_FILE, CONFIRMATION_DIR, *_candidate_folders(path)]
    with output_folder(path, names, resume=resume, overwrite=overwrite):
        if overwrite:
            remove_outputs(path, names)
        if not (resume and is_search_folder(path)):
            yield SearchFolder(path, new)
            return
        saved = _read_search(path)
        check_run_folders([*path.glob(f"{RACE_DIR}/*/"), *path.glob(f"{CONFIRMATION_DIR}/*/")])
        check_input_files(path, saved.files, new.files)
        differences = diff_configs(saved.job, new.job)
        if differences:
            raise ConfigurationError(
                "the search in {!r} was started with different options:\n{}"
                "  resume with the original options, or start over "
                "with {} or in another folder",
                str(path),
                "".join(f"  {line}\n" for line in differences[:5]),
                Option("overwrite", True),
            )
        saved.arguments = new.arguments
        for stretches in saved.stretches.values():
            stretches[:] = [stretch for stretch in stretches if not stretch.curve.has_failed]
        yield SearchFolder(path, saved)


def is_search_folder(path: Path) -> bool:
    """Return whether a search has been started in `path`."""
    return (path / SEARCH_FILE).is_file()


def restore_search_arguments(path: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `search` that continue the one in `path`: the saved ones, and then `given`."""
    arguments = _read_search(path).arguments
    if arguments is None:
        raise ConfigurationError(
            f"the search in {str(path)!r} was started with Python objects: "
            "continue with the same call of geartrain.search and resume=True"
        )
    if "task" not in given:
        check_saved_task_is_trusted(arguments["task"])
    return {**arguments, **given}


def _candidate_folders(path: Path) -> list[str]:
    return [f"{RACE_DIR}/{folder.name}" for folder in sorted(path.glob(f"{RACE_DIR}/*"))]


def _read_search(path: Path) -> SavedSearch:
    with with_remedy("restore it, or start the search again in another folder"):
        return cast(SavedSearch, read_checksummed_json(path / SEARCH_FILE, SEARCH, SavedSearch))
