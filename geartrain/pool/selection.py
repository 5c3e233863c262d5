"""Selects the files that travel with a command."""

from __future__ import annotations

import math
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_size
from geartrain.network.invite import INVITE_PREFIX
from geartrain.pool.gitignore import GitIgnore
from geartrain.pool.messages import check_relative_path

MAX_BYTES = 500_000_000
MAX_FILES = 20_000

_OUTSIDE_FOLDER = ".geartrain-inputs"  # on other machines, for the files from outside the working folder
_SHOWN_FILES = 5
_MAX_EDITED_BYTES = 2**20
_SOURCE_SUFFIXES = (".py", ".sh", ".toml", ".yaml", ".yml", ".ipynb")

# A folder with one of these entries is an environment or a cache, or holds the results of a training.
_ENVIRONMENT_MARKERS = {"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"}
_OUTPUT_MARKERS = {".geartrain-files", "trainer_state.json", "training_args.bin"}
_GENERATED_NAMES = ("__pycache__", "node_modules", "wandb", "mlruns", "lightning_logs", "*.tfevents.*", "*.ckpt")

_SECRET_NAMES = (".env*", "*.env", "*.key", "*.p12", "*.pfx", ".*rc", "*credentials*", "*secret*", "kaggle.json")
_SECRET_CONTENT = re.compile(
    rb"PRIVATE KEY( BLOCK)?-----(\s|\\n)+[\w+/:-]{10}"
    rb"|" + INVITE_PREFIX.encode() + rb"[\w-]{64}"
    rb"|\b(hf_|ghp_|github_pat_|sk-proj-|sk-ant-)[\w-]{30}"
)
_MAX_SECRET_BYTES = 2**16

# One argument may name several files, as in --data=a.txt, task.py:task or causal-lm:data=a.txt,seq_len=32.
_SEPARATORS = re.compile(r"([=,:])")


@dataclass(frozen=True, kw_only=True)
class FileListing:
    """The names of the selected files before a run, and the `time.time_ns()` at which they were listed."""

    names: frozenset[str]
    time_ns: int


class FileSelection:
    """The files of `folder` that git does not ignore, those that the arguments name, and those of `include`.

    Secrets, environments, hidden files that git does not track, and earlier outputs are left out, unless `include`
    names them.

    Args:
        include: Files and folders that are sent whatever their size.
        exclude: Paths or glob patterns that are not sent.
        outputs: The modification time in nanoseconds of each file that an earlier run has created, by its name.

    Attributes:
        files: The local path of each file, by its name in the job's folder.
        arguments: The arguments for other machines, on which absolute paths differ.
        secrets: The names of the files that were left out because they look like secrets.
        unsent: The folders that the arguments name, but that hold outputs or are outside `folder`.
    """

    def __init__(
        self,
        folder: Path,
        arguments: Sequence[str],
        *,
        include: Sequence[str] = (),
        exclude: Sequence[str] = (),
        outputs: Mapping[str, int] | None = None,
    ) -> None:
        self.files: dict[str, Path] = {}
        self.secrets: set[str] = set()
        self.unsent: set[str] = set()
        self._time_ns = time.time_ns()
        self._folder = folder
        self._exclude = [os.path.normpath(pattern) for pattern in exclude]
        self._outputs = outputs or {}
        self._outside: dict[Path, str] = {}
        self._git = GitIgnore(folder)

        for text in include:
            self._add_included(text)
        self._included = set(self.files)
        self._add_folder(folder, "", is_named=False)
        self.arguments = [self._add_argument(argument) for argument in arguments]
        self.secrets -= self.files.keys()

    def check_size(self) -> None:
        """Raise `ConfigurationError`, with the largest files, if too much would be sent without being asked for."""
        sizes = {name: path.stat().st_size for name, path in self.files.items() if name not in self._included}
        total = sum(sizes.values())
        if total <= MAX_BYTES and len(sizes) <= MAX_FILES:
            return
        if len(sizes) > MAX_FILES:
            problem = f"more than {MAX_FILES:,} files"
        else:
            problem = f"{format_size(total)}, more than the limit of {format_size(MAX_BYTES)}"
        largest = sorted(sizes, key=lambda name: -sizes[name])[:_SHOWN_FILES]
        raise ConfigurationError(
            "this job would send {}. The largest are:\n{}\n"
            "  list what the job does not need in .gitignore, or use `geartrain run --exclude PATH`\n"
            "  to send a file or a folder of any size, use `geartrain run --include PATH`",
            problem,
            "\n".join(f"  {format_size(sizes[name]):>8}  {os.path.relpath(self.files[name])}" for name in largest),
        )

    def listing(self) -> FileListing:
        """Return what `outputs_since` needs to know of this selection."""
        return FileListing(names=frozenset(self.files), time_ns=self._time_ns)

    def outputs_since(self, earlier: FileListing, until_ns: float = math.inf) -> dict[str, int]:
        """Return `outputs` for the next run, given the files from before a run that had ended by `until_ns`."""
        outputs = {}
        for name, path in self.files.items():
            status = path.stat()
            if status.st_ctime_ns > until_ns:  # a file that was moved or unpacked here keeps an old `st_mtime`
                continue
            # The user may have edited a small file meanwhile.
            is_rewritten = status.st_mtime_ns > earlier.time_ns and status.st_size > _MAX_EDITED_BYTES
            is_written = name not in earlier.names or is_rewritten
            if is_written and name not in self._git.tracked and not name.endswith(_SOURCE_SUFFIXES):
                outputs[name] = status.st_mtime_ns
        return outputs

    def _add_included(self, text: str) -> None:
        path = Path(os.path.normpath(self._folder / Path(text).expanduser()))
        if not path.exists():
            raise ConfigurationError("cannot include {!r}, because it does not exist", text)
        name = self._name_of(path) or self._name_outside(path)
        if path.is_file():
            self.files[name] = path
            return
        for child_name, child in _walk(path, "" if name == "." else f"{name}/", self._is_environment):
            self._add_file(child_name, child)

    def _add_argument(self, argument: str) -> str:
        """Add what an argument names, and return it with the paths of other machines."""
        words = [argument] if os.path.exists(self._folder / argument) else _SEPARATORS.split(argument)
        for index in range(0, len(words), 2):
            separator = words[index + 1] if index + 1 < len(words) else ""
            is_key = separator == "=" or (separator == ":" and os.path.isdir(self._folder / words[index]))
            if not is_key:
                words[index] = self._add_word(words[index])
        return "".join(words)

    def _add_word(self, word: str) -> str:
        path = Path(os.path.normpath(self._folder / os.path.expanduser(word)))
        name = self._name_of(path)
        if not word or self._is_excluded(name or word):
            return word
        if name is None and os.path.isfile(path) and not os.access(path, os.X_OK):
            name = self._name_outside(path)  # a program or a folder from elsewhere is the other machine's own
        if name is not None and os.path.isfile(path):
            self._add_file(name, path)
        elif os.path.isdir(path) and name != ".":
            if name is not None and not self._is_generated(name, path):
                self._add_folder(path, f"{name}/", is_named=True)
            if not any(local.is_relative_to(path) for local in self.files.values()):
                self.unsent.add(word)
        return name if name is not None and word.startswith(("/", "~", "..")) else word

    def _name_of(self, path: Path) -> str | None:
        """Return the name of an absolute path in the job's folder, if it has one."""
        for local, name in {self._folder: ".", **self._outside}.items():
            if path.is_relative_to(local):
                return (name / path.relative_to(local)).as_posix()
        return None

    def _name_outside(self, path: Path) -> str:
        self._outside[path] = f"{_OUTSIDE_FOLDER}/{len(self._outside)}/{path.name}"
        return self._outside[path]

    def _add_folder(self, folder: Path, prefix: str, *, is_named: bool) -> None:
        def is_skipped(name: str, path: Path) -> bool:
            if self._is_excluded(name) or (not is_named and self._git.ignores(name)):
                return True
            if path.is_symlink() and not is_named and not path.resolve().is_relative_to(self._folder.resolve()):
                return True
            return self._is_generated(name, path)

        for name, path in _walk(folder, prefix, is_skipped):
            if len(self.files) > MAX_FILES + len(self._included):
                return
            self._add_file(name, path)

    def _add_file(self, name: str, path: Path) -> None:
        try:
            check_relative_path(name)
            is_secret = _is_secret(path)
        except (ValueError, OSError):  # the main node could not read it either, or no machine would accept its name
            return
        if is_secret:
            self.secrets.add(name)
        else:
            self.files[name] = path

    def _is_excluded(self, name: str) -> bool:
        if not self._exclude:
            return False
        paths = [Path(name), *Path(name).parents[:-1]]
        return any(
            fnmatch(text, pattern) for path in paths for text in (str(path), path.name) for pattern in self._exclude
        )

    def _is_environment(self, name: str, path: Path) -> bool:
        is_hidden = path.name.startswith(".") and name not in self._git.tracked and path.name != ".python-version"
        return is_hidden or _has_any(path, _ENVIRONMENT_MARKERS)

    def _is_generated(self, name: str, path: Path) -> bool:
        if self._is_environment(name, path):
            return True
        if name in self._git.tracked:
            return False
        if name in self._outputs and os.path.exists(path) and path.stat().st_mtime_ns == self._outputs[name]:
            return True
        if any(fnmatch(path.name, pattern) for pattern in _GENERATED_NAMES):
            return True
        return _has_any(path, _OUTPUT_MARKERS)


def _has_any(folder: Path, names: set[str]) -> bool:
    return os.path.isdir(folder) and any(os.path.exists(folder / name) for name in names)


def _walk(folder: Path, prefix: str, is_skipped: Callable[[str, Path], bool]) -> Iterator[tuple[str, Path]]:
    """Yield the name and the path of each regular file. Links to folders are not followed."""
    try:
        paths = sorted(folder.iterdir())
    except OSError:
        return
    for path in paths:
        name = prefix + path.name
        if is_skipped(name, path):
            continue
        if os.path.isfile(path):
            yield name, path
        elif os.path.isdir(path) and not path.is_symlink():
            yield from _walk(path, f"{name}/", is_skipped)


def _is_secret(path: Path) -> bool:
    """Return whether a file looks like a secret. Python files are judged only by their content."""
    is_source = path.suffix == ".py"
    if not is_source and any(fnmatch(path.name.lower(), pattern) for pattern in _SECRET_NAMES):
        return True
    if path.stat().st_size > _MAX_SECRET_BYTES:
        return not os.access(path, os.R_OK)
    return _SECRET_CONTENT.search(path.read_bytes()) is not None
