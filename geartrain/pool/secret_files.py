"""Decides whether a file holds a secret, by its name or by its content."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from geartrain.common.secret_patterns import RULES_CHECKSUM, search_file

_MAX_NAMED_BYTES = 2**16  # a larger file is data, whatever words its name has
_MIN_REMEMBERED_BYTES = 2**11  # a smaller file is searched faster than its entry is stored

_KEY_FILE = re.compile(r"\.env.*|.*\.(?:env|key|p12|pfx)|\..*rc|kaggle\.json")
_SECRET_WORDS = {"secret", "secrets", "credential", "credentials"}
_SECRET_STEMS = {"token", "password", "apikey"}
_SETTINGS_SUFFIXES = {"", ".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".sh"}
_TITLE_WORDS = {"the", "of"}


def has_secret_name(name: str, size: int) -> bool:
    """Return whether a file is named like `.env` or `aws_credentials.csv`, and unlike `the_secret_garden.txt`."""
    folder, _, file_name = name.lower().rpartition("/")
    suffix = os.path.splitext(file_name)[1]
    if suffix == ".py":
        return False
    if _KEY_FILE.fullmatch(file_name):
        return True
    if size > _MAX_NAMED_BYTES:
        return False
    words = re.findall("[a-z]+", file_name.lstrip(".").partition(".")[0])
    if "".join(words) in _SECRET_STEMS or folder.rpartition("/")[2] in ("secrets", "credentials"):
        return True
    if _SECRET_WORDS.isdisjoint(words) or not _TITLE_WORDS.isdisjoint(words):
        return False
    return suffix in _SETTINGS_SUFFIXES or words[-1] in (*_SECRET_WORDS, "key", "keys", "token")


class SecretSearch:
    """Searches whole files, except those that an earlier run has searched and that have not changed since.

    Attributes:
        clean: Identifies the version of each file in which nothing was found, by its path. The next run passes it in.
    """

    def __init__(self, clean_before: Mapping[str, str]) -> None:
        self.clean: dict[str, str] = {}
        self._clean_before = clean_before

    def search(self, path: Path) -> str | None:
        """Return the kind of a secret in a file, if it has one. Raises `OSError` if it cannot be read."""
        status = path.stat()
        version = f"{RULES_CHECKSUM}:{status.st_size}:{status.st_ctime_ns}"
        if self._clean_before.get(str(path)) != version:
            with path.open("rb") as file:
                if (kind := search_file(file)) is not None:
                    return kind
        if status.st_size >= _MIN_REMEMBERED_BYTES:
            self.clean[str(path)] = version
        return None
