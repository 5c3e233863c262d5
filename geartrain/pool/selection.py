"""Selects the files that travel with a command."""

from __future__ import annotations

import math
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch, translate
from itertools import pairwise
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_size
from geartrain.pool.gitignore import GitIgnore
from geartrain.pool.messages import check_relative_path, strip_parents
from geartrain.pool.secret_files import SecretSearch, has_secret_name

MAX_BYTES = 500_000_000
MAX_FILES = 20_000

_SHOWN_FILES = 5
_MAX_EDITED_BYTES = 2**20
_SOURCE_SUFFIXES = (".py", ".sh", ".toml", ".yaml", ".yml", ".ipynb")

# A folder with one of these entries is an environment or a cache, or holds the results of a training.
_ENVIRONMENT_MARKERS = {"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"}
_OUTPUT_MARKERS = {".geartrain-files", "trainer_state.json", "training_args.bin"}
_GENERATED_NAMES = ("__pycache__", "node_modules", "wandb", "mlruns", "lightning_logs", "*.tfevents.*", "*.ckpt")
_GENERATED_NAME = re.compile("|".join(map(translate, _GENERATED_NAMES)))

# An argument may name an ignored path because the script reads it, or because it writes there.
_OUTPUT_OPTION = re.compile(
    r"(?:.*[-_.])?(?:(?:o|out|outputs?|save|logs?|logging|results?)(?:[-_]?(?:dir|folder|path|file|root|to))?"
    r"|(?:checkpoints?|ckpt|work|runs?|exp|experiment|default_root)[-_]?(?:dir|folder))"
)
_INPUT_OPTION = re.compile("data|model|from|load|init|input|resume|train|config")
_OUTPUT_NAME = re.compile(r"(?:out|outputs?|runs?|results?|logs?|checkpoints?|ckpts?)(?:[-_]?\d+)?")

_OUTPUT = "the output of an earlier run"
_PARTLY_SENT = " (only its other files)"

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
    names them. The constructor reads no file, so that `check_size` is quick. Call `hold_back_secrets` after that.

    Args:
        include: Files and folders that are sent whatever their size.
        exclude: Paths or glob patterns that are not sent.
        outputs: The modification time in nanoseconds of each file that an earlier run has created, by its name.

    Attributes:
        files: The local path of each file, by its name, which is its path from `folder`.
        home_paths: What `include` names in the user's home folder, by its path from there.
        arguments: The arguments for other machines, on which absolute paths differ.
        held_back: Why a file or a whole folder is not sent, by its name.
        secrets: The names of the files that were left out because they look like secrets.
        unsent: The paths that the arguments name, but that hold outputs or are folders outside `folder`.
        outside_outputs: The output paths among the arguments that lead out of `folder`, perhaps through a link.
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
        self.held_back: dict[str, str] = {}
        self.secrets: set[str] = set()
        self.home_paths: set[str] = set()
        self.unsent: set[str] = set()
        self.outside_outputs: set[str] = set()
        self._time_ns = time.time_ns()
        self._folder = folder
        self._exclude = [os.path.normpath(pattern) for pattern in exclude]
        self._outputs = outputs or {}
        self._sizes: dict[str, int] = {}
        self._unsearched: set[str] = set()  # the user has included them by their own names
        self._git = GitIgnore(folder)

        self._included_paths = [locate(text, folder) for text in include]
        for text in include:
            self._add_included(text)
        self._included = set(self.files)
        self._add_folder(folder, is_named=False)
        self.arguments = [self._add_argument(*pair) for pair in pairwise(["", *arguments])]
        self._update_held_back()

    def add_outputs(self, names: Sequence[str]) -> list[str]:
        """Also send these files of the folder, whatever their size. Return those that were held back until now."""
        added = [name for name in names if name not in self.files]
        for name in added:
            self._add_file(name, self._folder / name)
        self._included.update(name for name in names if name in self.files)
        self.unsent = {word for word in self.unsent if not any(Path(name).is_relative_to(word) for name in added)}
        self._update_held_back()
        return added

    def hold_back_secrets(self, search: SecretSearch) -> None:
        """Leave out the files whose content has a secret, and those that cannot be read."""
        for name in self.files.keys() - self._unsearched:
            try:
                kind = search.search(self.files[name])
            except OSError as error:  # the main node could not read it either
                self.held_back[name] = f"unreadable: {error.strerror}"
                del self.files[name]
                continue
            if kind is not None:
                self.held_back[name] = f"contains {kind}"
                self.secrets.add(name)
                del self.files[name]

    def check_size(self) -> None:
        """Raise `ConfigurationError`, with the largest files, if too much would be sent without being asked for."""
        sizes = {name: size for name, size in self._sizes.items() if name not in self._included}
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
        return FileListing(names=frozenset(self.files.keys() | self.secrets), time_ns=self._time_ns)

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

    def _update_held_back(self) -> None:
        folders = {Path(name) for name in {name.rpartition("/")[0] for name in self.files}}
        sent = {str(parent) for folder in folders for parent in (folder, *folder.parents)}
        self.held_back = {name: reason for name, reason in self.held_back.items() if name not in self.files}
        for name in self.held_back.keys() & sent:
            reason = self.held_back.pop(name)
            if self._has_unlisted_file(name):
                self.held_back[name] = reason.removesuffix(_PARTLY_SENT) + _PARTLY_SENT
        self.secrets -= self.files.keys()

    def _has_unlisted_file(self, folder: str) -> bool:
        """Return whether a folder has a file that is neither sent, nor held back by its own name."""
        paths = (Path(parent, file) for parent, _, files in os.walk(self._folder / folder) for file in files)
        names = (path.relative_to(self._folder).as_posix() for path in paths)
        return any(name not in self.files and name not in self.held_back for name in names)

    def _add_included(self, text: str) -> None:
        path = locate(text, self._folder)
        if not path.exists():
            raise ConfigurationError("cannot include {!r}, because it does not exist", text)
        files = {self._name_of(path): path} if path.is_file() else dict(self._walk(path, self._environment_reason))
        if path.is_file():
            self.files.update(files)
            self._unsearched.update(files)
        else:
            for name, child in files.items():
                self._add_file(name, child)
        home = home_folder()
        if home.is_relative_to(path):
            sent = (child for name, child in files.items() if name in self.files and child.is_relative_to(home))
            self.home_paths.update(child.relative_to(home).parts[0] for child in sent)
        elif path.is_relative_to(home):
            self.home_paths.add(path.relative_to(home).as_posix())

    def _add_argument(self, previous: str, argument: str) -> str:
        """Add what an argument names, and return it with the paths of other machines."""
        words = [argument] if os.path.exists(self._folder / argument) else _SEPARATORS.split(argument)
        option = previous if previous.startswith("-") and "=" not in previous else ""
        for index in range(0, len(words), 2):
            separator = words[index + 1] if index + 1 < len(words) else ""
            if separator == "=":
                option = words[index]
            elif separator != ":" or not os.path.isdir(self._folder / words[index]):
                words[index] = self._add_word(words[index], option)
        return "".join(words)

    def _add_word(self, word: str, option: str) -> str:
        path = locate(word, self._folder)
        name = self._name_of(path)
        is_inside = path.is_relative_to(self._folder)
        if not word or self._is_excluded(name if is_inside else word):
            return word
        if _OUTPUT_OPTION.fullmatch(option) and not Path(os.path.realpath(path)).is_relative_to(self._folder.resolve()):
            self.outside_outputs.add(word)
        is_output = _names_output(option, path) and is_inside
        is_in_job = is_inside or any(path.is_relative_to(folder) for folder in self._included_paths)
        if os.path.isfile(path) and (is_in_job or not os.access(path, os.X_OK)):  # each machine has its own programs
            is_in_job = True
            if is_output and self._git.ignores(name):
                self.unsent.add(word)
            else:
                self._add_file(name, path)
        elif os.path.isdir(path) and name != ".":
            if is_in_job and not is_output and self._generated_reason(name, path, is_folder=True) is None:
                self._add_folder(path, is_named=True)
            prefix = os.path.join(path, "")
            if not any(str(local).startswith(prefix) for local in self.files.values()):
                self.unsent.add(word)
                if not is_in_job:
                    self.held_back[word] = "a folder outside this one"
            elif not self._folder.is_relative_to(path):
                is_in_job = is_in_job or any(included.is_relative_to(path) for included in self._included_paths)
        return name if is_in_job and word.startswith(("/", "~")) else word

    def _name_of(self, path: Path) -> str:
        return os.path.relpath(path, self._folder)

    def _add_folder(self, folder: Path, *, is_named: bool) -> None:
        def reason_to_skip(name: str, path: Path, *, is_folder: bool) -> str | None:
            if self._is_excluded(name):
                return "excluded"
            if not is_named and self._git.ignores(name):
                return "ignored by git"
            if not is_named and path.is_symlink() and (reason := self._link_reason(path)) is not None:
                return reason
            return self._generated_reason(name, path, is_folder=is_folder)

        for name, path in self._walk(folder, reason_to_skip):
            if len(self.files) > MAX_FILES + len(self._included):
                return
            self._add_file(name, path)

    def _link_reason(self, link: Path) -> str | None:
        """A link sends the content of its target, so the rules for that apply too."""
        folder = self._folder.resolve()
        target = Path(os.path.realpath(link))
        if not target.is_relative_to(folder):
            return "a link that leads out of this folder"
        relative = target.relative_to(folder)
        for path in [relative, *relative.parents[:-1]] if target != folder else []:
            name = path.as_posix()
            is_left_out = self._is_excluded(name) or self._git.ignores(name)
            if is_left_out or self._generated_reason(name, folder / path, is_folder=path != relative) is not None:
                return "a link to a file that is held back"
        return None

    def _walk(self, folder: Path, reason_to_skip: Callable[..., str | None]) -> Iterator[tuple[str, Path]]:
        """Yield the name and the path of each regular file. Links to folders are not followed."""
        try:
            entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
        except OSError:
            return
        prefix = "" if folder == self._folder else f"{self._name_of(folder)}/"
        for entry in entries:
            name = prefix + entry.name
            path = folder / entry.name
            is_folder = entry.is_dir(follow_symlinks=False)
            if (reason := reason_to_skip(name, path, is_folder=is_folder)) is not None:
                self.held_back[name] = reason
            elif is_folder:
                yield from self._walk(path, reason_to_skip)
            elif entry.is_file(follow_symlinks=False) or os.path.isfile(path):
                yield name, path
            else:
                self.held_back[name] = "a link to a folder, or no regular file"

    def _add_file(self, name: str, path: Path) -> None:
        try:
            check_relative_path(strip_parents(name))
            size = path.stat().st_size
        except (ValueError, OSError):
            self.held_back[name] = "unreadable, or its name has unusual characters"
            return
        if has_secret_name(name, size) or (path.is_symlink() and has_secret_name(os.path.realpath(path), size)):
            self.held_back[name] = "named like a secret"
            self.secrets.add(name)
        else:
            self.files[name] = path
            self._sizes[name] = size

    def _is_excluded(self, name: str) -> bool:
        return is_excluded(name, self._exclude)

    def _environment_reason(self, name: str, path: Path, *, is_folder: bool) -> str | None:
        if path.name.startswith(".") and name not in self._git.tracked and not _is_marker(path):
            return "hidden, and not tracked by git"
        return "an environment or a cache" if is_folder and is_environment(path) else None

    def _generated_reason(self, name: str, path: Path, *, is_folder: bool) -> str | None:
        reason = self._environment_reason(name, path, is_folder=is_folder)
        if reason is not None or name in self._git.tracked:
            return reason
        if name in self._outputs and os.path.exists(path) and path.stat().st_mtime_ns == self._outputs[name]:
            return _OUTPUT
        if _GENERATED_NAME.match(path.name):
            return "generated by a program"
        return _OUTPUT if is_folder and _has_any(path, _OUTPUT_MARKERS) else None


def home_folder() -> Path:
    """Return the user's home folder. Like the working folder, its path has no links."""
    return Path(os.path.realpath(os.path.expanduser("~")))


def locate(text: str, folder: Path) -> Path:
    """Return the absolute path that `text` stands for in the working folder `folder`."""
    path = Path(os.path.normpath(folder / os.path.expanduser(text)))
    home = os.path.expanduser("~")
    return home_folder() / path.relative_to(home) if path.is_relative_to(home) else path


def is_excluded(name: str, patterns: Sequence[str]) -> bool:
    """Return whether one of the normalized `patterns` matches a file, or a folder that it is in."""
    if not patterns:
        return False
    paths = [Path(name), *Path(name).parents[:-1]]
    return any(fnmatch(text, pattern) for path in paths for text in (str(path), path.name) for pattern in patterns)


def is_environment(folder: Path) -> bool:
    """Return whether a folder is a Python environment or a tool's cache."""
    return _has_any(folder, _ENVIRONMENT_MARKERS)


def _names_output(option: str, path: Path) -> bool:
    """Return whether a script seems to write to the value of an option, so that git's rules still apply to it."""
    if _OUTPUT_OPTION.fullmatch(option):
        return True
    return os.path.isdir(path) and bool(_OUTPUT_NAME.fullmatch(path.name)) and not _INPUT_OPTION.search(option)


def _is_marker(path: Path) -> bool:
    """Return whether a hidden file is one like `.project-root`, which tools look for and which can leak nothing."""
    is_empty = os.path.isfile(path) and not path.is_symlink() and os.path.getsize(path) == 0
    return is_empty or path.name == ".python-version"


def _has_any(folder: Path, names: set[str]) -> bool:
    return any(os.path.exists(folder / name) for name in names)
