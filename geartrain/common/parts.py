"""Finds what the removable parts of geartrain add to the training library.

The library imports none of the folders above it, such as the simulator or the papers. Instead, such a part, and each
folder inside it, may have an `entry_points.toml`. It holds the tables that another package would put under
`project.entry-points`:

    ["geartrain.strategies"]
    star = "package.module:Star"

Files are used instead of our own package metadata, so that adding or removing a folder needs no new installation.
"""

import functools
import pkgutil
import tomllib
from pathlib import Path
from typing import Any

_PACKAGE_FOLDER = Path(__file__).parents[1]
_FILE_NAME = "entry_points.toml"


def part_entry_points(group: str) -> dict[str, str]:
    """Return the "module:attribute" of each name that the parts declare in `group`, without importing it.

    `pkgutil.resolve_name` imports such a reference.
    """
    references: dict[str, str] = {}
    for table in entry_points_by_folder(group).values():
        references.update(table)
    return references


def load_entry_point(group: str, name: str) -> Any:
    """Import and return what a part declares as `name` in `group`, or None if no part does."""
    reference = part_entry_points(group).get(name)
    if reference is None:
        return None
    return pkgutil.resolve_name(reference)


def entry_points_by_folder(group: str) -> dict[Path, dict[str, str]]:
    """Return the same for each folder that declares something in `group`."""
    return {folder: tables[group] for folder, tables in _read_tables().items() if group in tables}


@functools.cache
def _read_tables() -> dict[Path, dict[str, dict[str, str]]]:
    paths = [*_PACKAGE_FOLDER.glob(f"*/{_FILE_NAME}"), *_PACKAGE_FOLDER.glob(f"*/*/{_FILE_NAME}")]
    return {path.parent: tomllib.loads(path.read_text(encoding="utf-8")) for path in sorted(paths)}
