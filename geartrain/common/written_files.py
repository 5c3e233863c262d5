"""Records the files that geartrain writes, so that it never deletes or replaces anything else.

A record is a hidden text file: the name of its folder, then one relative path per line. An output folder has one, and
so does each checkpoint and saved model, which can therefore move to another run. A file that no record lists is the
user's, and so is a copy such as `checkpoints/best`, although it contains a record.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

RECORD_FILE = ".geartrain-files"


def start_record(folder: Path) -> None:
    """Give `folder` a record, or drop the files that no longer exist from its record.

    The caller must hold the folder's lock. Dropping them matters: the user may later create a file of the same name.
    """
    record = folder / RECORD_FILE
    recorded = _read_record(folder)
    existing = {path for path in recorded if os.path.lexists(path)}
    if existing == recorded and _is_regular_file(record):
        return
    # Replaced in one step, since files that a killed process left out of the record could never be replaced.
    temporary = folder / f"{RECORD_FILE}.new"
    temporary.unlink(missing_ok=True)
    with temporary.open("xb") as file:
        file.write(_format_header(folder.name) + _format_lines(folder, sorted(existing)))
    temporary.replace(record)


def ensure_record(folder: Path) -> None:
    """Give `folder` an empty record unless it has one. This needs no lock."""
    with suppress(FileExistsError), (folder / RECORD_FILE).open("xb") as file:
        file.write(_format_header(folder.name))


def drop_empty_record(folder: Path) -> None:
    """Remove the record of a folder to which nothing was written."""
    if not _read_record(folder):
        (folder / RECORD_FILE).unlink(missing_ok=True)


def record_file(path: Path) -> None:
    """Add a file to the record of the nearest enclosing output folder, if there is one."""
    if path.name.startswith("."):  # such as a lock, which is not a result
        return
    path = Path(os.path.abspath(path))
    for folder in path.parents:
        record = folder / RECORD_FILE
        if _is_regular_file(record) and os.access(record, os.W_OK):
            # One short append, so that the lines of concurrent ranks do not mix.
            with record.open("ab") as file:
                file.write(_format_lines(folder, [path]))
            return
        # Hidden folders hold unfinished output, which `record_folder` lists before it is renamed.
        if folder.name.startswith("."):
            return


def record_folder(folder: Path, final_name: str) -> None:
    """Record every file under `folder`, which the caller has created and filled, and will call `final_name`."""
    files = [path for path in _files_under(folder) if path.name != RECORD_FILE]
    (folder / RECORD_FILE).write_bytes(_format_header(final_name) + _format_lines(folder, files))


def written_files(folder: Path, name: str) -> list[Path]:
    """Return the files that geartrain wrote, among the entry `name` of `folder` and everything under it."""
    entry = folder / name
    recorded = _read_record(folder)
    for subfolder in _recorded_folders(entry):
        recorded |= _read_record(subfolder)
    return [path for path in _files_under(entry) if path in recorded]


def belongs_to_user(folder: Path, name: str) -> bool:
    """Return whether the entry `name` of `folder` is a file of the user, or a folder with only the user's files.

    A folder of ours stays ours when the user adds a file to it. Hidden files do not count, because locks and the
    leftovers of a killed run are hidden.
    """
    if written_files(folder, name):
        return False
    entry = folder / name
    for path in _files_under(entry):
        if not any(part.startswith(".") for part in path.relative_to(entry).parts):
            return True
    return False


def remove_written_files(folder: Path, name: str) -> None:
    """Delete the files of `written_files`, and the folders that this leaves empty."""
    entry = folder / name
    written = written_files(folder, name)
    for path in written:
        path.unlink(missing_ok=True)
    # The records go last, so that an interrupted deletion can be completed.
    records = [subfolder / RECORD_FILE for subfolder in _recorded_folders(entry)]
    for path in records:
        path.unlink(missing_ok=True)
    if (written or records) and entry.is_dir():
        for subfolder, _, _ in os.walk(entry, topdown=False):
            with suppress(OSError):  # it holds files of the user
                os.rmdir(subfolder)


def _recorded_folders(folder: Path) -> list[Path]:
    """Return `folder` if it has a record, and the folders under it whose records are where geartrain put them."""
    if folder.is_symlink() or not folder.is_dir():
        return []
    found = []
    if _is_regular_file(folder / RECORD_FILE):
        found.append(folder)
    for child in folder.iterdir():
        record = child / RECORD_FILE
        if _is_regular_file(record) and record.read_bytes().startswith(_format_header(child.name)):
            found.extend(_recorded_folders(child))
    return found


def _files_under(path: Path) -> Iterator[Path]:
    """Yield `path` if it is a file, or else the files under it. Symbolic links count as files."""
    if path.is_dir() and not path.is_symlink():
        for child in sorted(path.iterdir()):
            yield from _files_under(child)
    elif os.path.lexists(path):
        yield path


def _is_regular_file(path: Path) -> bool:
    return os.path.isfile(path) and not os.path.islink(path)


def _format_header(folder_name: str) -> bytes:
    return f"# Files that geartrain wrote in {json.dumps(folder_name)}\n".encode()


def _format_lines(folder: Path, files: Iterable[Path]) -> bytes:
    # JSON strings, because a file name may contain a line break.
    lines = [json.dumps(path.relative_to(folder).as_posix()) + "\n" for path in files]
    return "".join(lines).encode()


def _read_record(folder: Path) -> set[Path]:
    """Return the paths in a folder's record. A damaged line is skipped, which leaves its file to the user."""
    record = folder / RECORD_FILE
    if not _is_regular_file(record):
        return set()
    paths = set()
    for line in record.read_bytes().splitlines():
        if line.startswith(b'"'):
            with suppress(ValueError):
                paths.add(folder / json.loads(line))
    return paths
