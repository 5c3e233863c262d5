"""Finds the files that another machine's error is about, and says how to send them.

That machine may name any path. So the result is only shown to the main machine's user, nothing is sent because of it,
and it never suggests a secret or a hidden file from outside the job's own folders.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from geartrain.pool.secret_files import SecretSearch, has_secret_name
from geartrain.pool.selection import FileSelection, home_folder, locate

_MAX_ERROR_LENGTH = 1000
_MAX_SHOWN = 2
_MAX_READ_BYTES = 2**20
_QUOTED = re.compile(r"""'([^'\n]+)'|"([^"\n]+)"|`([^`\n]+)`""")
_WORD = re.compile(r"""[^\s'"`,;:=()\[\]<>]+""")
_MISSING_FILE = re.compile(r"No such file|FileNotFound|not found|not a local folder|does not exist|doesn't exist")
_MISSING_MODEL = re.compile(r"couldn't connect to|Can't load|LocalEntryNotFound|RepositoryNotFound|OfflineMode")
_MODEL_FILES = ("config.json", "adapter_config.json", "tokenizer_config.json", "model_index.json")
_SETTINGS_SUFFIXES = (".py", ".sh", ".json", ".yaml", ".yml", ".toml")


def advise_on_inputs(error: str, selection: FileSelection) -> list[str]:
    """Return a sentence for each path in `error` that this machine has and the other one lacks."""
    error = error[:_MAX_ERROR_LENGTH]
    is_about_file = _MISSING_FILE.search(error) is not None
    known = selection.unsent | selection.secrets
    words = [word for word in _words(error) if word in known or "/" in word or "." in word or is_about_file]
    # A word of the message may be a folder's name by chance.
    advice = _advise([word for word in words if "/" in word], selection) or _advise(words, selection)
    if not advice and _MISSING_MODEL.search(error):  # Transformers looks for a missing folder on the Hub
        advice = _advise(_model_folders(selection), selection)
    if not advice and is_about_file:
        return ["to send a file or a folder, use `geartrain run --include PATH`"]
    return advice


def _words(text: str) -> list[str]:
    quoted = ["".join(groups) for groups in _QUOTED.findall(text)]
    return quoted + [word.rstrip(".") for word in _WORD.findall(_QUOTED.sub(" ", text))]


def _model_folders(selection: FileSelection) -> list[str]:
    """Return the folders with a Hugging Face model that the job's arguments, code and settings mention."""
    words = sorted(selection.unsent)
    for name, path in selection.files.items():
        with suppress(OSError):
            if name.endswith(_SETTINGS_SUFFIXES) and path.stat().st_size <= _MAX_READ_BYTES // 16:
                words += _words(path.read_text(errors="replace"))
    folders = (word for word in dict.fromkeys(words) if word and word.isprintable())
    return [
        word for word in folders if any(os.path.isfile(Path(os.path.expanduser(word), name)) for name in _MODEL_FILES)
    ]


def _advise(words: Iterable[str], selection: FileSelection) -> list[str]:
    sentences = (_advise_on(word, selection) for word in words if word and word.isprintable())
    return list(dict.fromkeys(filter(None, sentences)))[:_MAX_SHOWN]


def _advise_on(word: str, selection: FileSelection) -> str | None:
    folder, home = Path.cwd(), home_folder()
    path = locate(word, folder)
    is_hidden = not path.is_relative_to(folder) and any(
        part[0] == "." for part in path.parts if part not in folder.parts
    )
    if is_hidden or folder.is_relative_to(path) or home.is_relative_to(path) or not os.path.exists(path):
        return None
    name = os.path.relpath(path, folder)
    is_sent = name in selection.files or any(sent.startswith(f"{name}/") for sent in selection.files)
    if name in selection.secrets:
        return f"{name} was held back as a secret; {_include(name)} shows it to the whole pool"
    if not is_sent and _is_secret(path):
        return f"{word} looks like a secret, so it stays here"
    if word.startswith("/"):
        portable = f"~/{path.relative_to(home)}" if path.is_relative_to(home) and name.startswith("../") else name
        include = "" if is_sent else f", and use {_include(portable)}"
        return (
            f"that machine cannot have {word}, because geartrain writes nothing outside the pool's folder there; "
            f"give the path as an argument or write it as {portable}{include}"
        )
    if word.startswith("~/"):
        if any(path.is_relative_to(home / included) for included in selection.home_paths) and is_sent:
            return None
        name = os.path.normpath(word)
    elif is_sent:
        return None
    advice = f"{name} was not sent; to send it, use {_include(name)}"
    if os.path.isfile(path) and not folder.is_relative_to(path.parent) and path.parent != home:
        advice += f", or {_include(os.path.dirname(name))} for its whole folder"
    return advice


def _is_secret(path: Path) -> bool:
    with suppress(OSError):
        size = path.stat().st_size
        if path.is_file() and has_secret_name(os.path.realpath(path), size):
            return True
        return path.is_file() and size <= _MAX_READ_BYTES and SecretSearch({}).search(path) is not None
    return False


def _include(name: str) -> str:
    return f"`geartrain run --include {_quote(name)}`"


def _quote(name: str) -> str:
    return f"~/{shlex.quote(name[2:])}" if name.startswith("~/") else shlex.quote(name)
