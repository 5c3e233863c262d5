"""Applies git's ignore rules. `pathspec` matches them, so they also hold on a machine without git."""

from __future__ import annotations

import configparser
import os
import re
import subprocess
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

from geartrain.common.errors import ConfigurationError

# `pathspec` lacks these.
_CHARACTER_CLASSES = {
    "[:alnum:]": "0-9A-Za-z",
    "[:alpha:]": "A-Za-z",
    "[:blank:]": " \t",
    "[:digit:]": "0-9",
    "[:lower:]": "a-z",
    "[:space:]": " \t",
    "[:upper:]": "A-Z",
    "[:xdigit:]": "0-9A-Fa-f",
}


@dataclass(frozen=True, kw_only=True)
class _Rule:
    """One line of an ignore file. It matches a path itself, and not what is below it.

    Attributes:
        base: The folder that the line refers to, with a final slash. None if it matches a name at any depth.
        regex: Matches "x/" and the name, or the path from `base`.
    """

    base: str | None
    regex: re.Pattern[str]
    is_negated: bool
    needs_folder: bool


@dataclass(frozen=True, kw_only=True)
class _Filter:
    """Skips the rules for names with one expression. A usual file has a hundred, and most names match none."""

    rules: list[_Rule]
    path_rules: list[_Rule]
    any_name: re.Pattern[str]

    @classmethod
    def of(cls, rules: list[_Rule], flags: int) -> _Filter:
        names = "|".join(f"(?:{rule.regex.pattern})" for rule in rules if rule.base is None)
        names = re.sub(r"\(\?P<\w+>", "(?:", names)  # a group's name may not repeat
        path_rules = [rule for rule in rules if rule.base is not None]
        return cls(rules=rules, path_rules=path_rules, any_name=re.compile(names, flags))

    def candidates(self, name: str) -> list[_Rule]:
        return self.rules if self.any_name.fullmatch(f"x/{_composed(name)}") else self.path_rules


class GitIgnore:
    """What git ignores in `folder`, which need not be in a repository.

    Only git can read its index. Without it, no file counts as tracked, so every file that a rule matches is ignored.

    Attributes:
        tracked: The files below `folder` that its repository tracks, and their folders, by their relative names.

    Raises:
        ConfigurationError: If an ignore file cannot be read.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder.resolve()
        self.tracked = _tracked_names(self._folder)
        self._exempt = set(self.tracked)  # also from the repositories below the folder
        self._filters: dict[int, _Filter] = {}
        settings = _read_settings(self._folder)
        self._flags = re.IGNORECASE if settings.get("ignorecase", "").lower() in ("true", "yes", "on", "1") else 0

        root = _repository_root(self._folder)
        global_file = root / os.path.expanduser(settings.get("excludesfile", _user_config_folder() / "ignore"))
        global_rules = self._read_rules(global_file, root)
        rules = list(global_rules)
        is_ignored = False
        for parent in reversed([path for path in self._folder.parents if path.is_relative_to(root)]):
            rules += self._rules_of(parent)
            child = parent / self._folder.relative_to(parent).parts[0]
            if _is_ignored(rules, child):
                is_ignored = True
                rules = [rule for rule in rules if not _is_ignored([rule], child)]
        if is_ignored:
            rules += global_rules
        # A project in an ignored folder, such as scratch/, is no part of the repository. It still needs its files.
        self._rules = {"": None if is_ignored and self.tracked else rules + self._rules_of(self._folder)}

    def ignores(self, name: str) -> bool:
        """Return whether git ignores a file or a folder, given by its relative name with slashes."""
        return self._is_matched(name) and _composed(name) not in self._exempt

    def _is_matched(self, name: str) -> bool:
        folder, _, last = name.rpartition("/")
        rules = self._rules_inside(folder)
        if rules is None:
            return True
        if id(rules) not in self._filters:  # folders without rules of their own share a list
            self._filters[id(rules)] = _Filter.of(rules, self._flags)
        candidates = self._filters[id(rules)].candidates(last)
        return bool(candidates) and _is_ignored(candidates, os.path.join(self._folder, name))

    def _rules_inside(self, name: str) -> list[_Rule] | None:
        """Return the rules for the entries of a folder, or None if it is ignored, which no rule can undo."""
        if name not in self._rules:
            folder = self._folder / name
            outer = self._rules_inside(name.rpartition("/")[0])
            if outer is None or self._is_matched(name):
                self._rules[name] = None
            else:
                own = self._rules_of(folder)
                self._rules[name] = outer + own if own else outer
            if os.path.exists(folder / ".git"):
                self._exempt |= {f"{name}/{inner}" for inner in _tracked_names(folder)}
        return self._rules[name]

    def _rules_of(self, folder: Path) -> list[_Rule]:
        files = [_git_folder(folder) / "info" / "exclude", folder / ".gitignore"]
        return [rule for file in files for rule in self._read_rules(file, folder)]

    def _read_rules(self, file: Path, folder: Path) -> list[_Rule]:
        rules: list[_Rule] = []
        for line in _read_lines(file):
            with suppress(ValueError, re.error):  # an invalid pattern matches nothing in git either
                rules += _parse_rule(line, folder, self._flags)
        return rules


def _parse_rule(line: str, folder: Path, flags: int) -> Iterator[_Rule]:
    """Yield the rule of a line, if it has one.

    `pathspec.GitIgnoreSpec` lets a folder's pattern decide on all that is below it, so `!data/` in one file would undo
    `*.csv` in another. The prefix and the final `*` here give expressions that can be matched with a whole path.
    """
    line = re.sub(r"(?<!\\) +$", "", line)
    pattern = line.removeprefix("!").removesuffix("/")
    if not pattern.strip("/") or line.startswith("#"):
        return
    base = _composed(os.path.join(folder, "")) if "/" in pattern else None
    pattern = f"x/{pattern.removeprefix('/')}"
    if pattern.endswith("/**"):
        pattern += "/*"
    for name, characters in _CHARACTER_CLASSES.items():
        pattern = pattern.replace(name, characters)
    expression, _ = GitIgnoreSpecPattern.pattern_to_regex(pattern)
    if expression is not None:
        regex = re.compile(expression, flags)
        yield _Rule(base=base, regex=regex, is_negated=line.startswith("!"), needs_folder=line.endswith("/"))


def _is_ignored(rules: list[_Rule], path: Path | str) -> bool:
    """The last rule that matches decides."""
    text = _composed(str(path))
    name = f"x/{text.rpartition('/')[2]}"
    for rule in reversed(rules):
        is_match = rule.regex.fullmatch(name if rule.base is None else f"x/{text[len(rule.base) :]}")
        if is_match and (not rule.needs_folder or (os.path.isdir(path) and not os.path.islink(path))):
            return not rule.is_negated
    return False


def _composed(text: str) -> str:
    """macOS may list an accented letter as two characters, which editors and git write as one."""
    return unicodedata.normalize("NFC", text)


def _read_lines(file: Path) -> list[str]:
    """Return the lines of one of git's files, if it exists. Like file names, they need not be valid UTF-8."""
    if not os.path.isfile(file):
        return []
    try:
        text = file.read_text(encoding="utf-8-sig", errors="surrogateescape")
    except OSError as error:
        raise ConfigurationError("cannot read {}: {}", file, error.strerror) from None
    if "\0" in text:
        raise ConfigurationError("{} is not UTF-8 text, but probably UTF-16; save it as UTF-8", file)
    return _composed(text).split("\n")


def _repository_root(folder: Path) -> Path:
    roots = [path for path in (folder, *folder.parents) if os.path.exists(path / ".git")]
    # Git passes over an empty `.git`.
    return min(roots, key=lambda root: not os.path.exists(_git_folder(root) / "HEAD"), default=folder)


def _git_folder(root: Path) -> Path:
    """Return where a repository keeps its settings. In a submodule or a worktree, `.git` is a file that leads there."""
    folder = root / ".git"
    for line in _read_lines(folder)[:1]:
        folder = root / line.removeprefix("gitdir: ")
    for line in _read_lines(folder / "commondir")[:1]:
        folder /= line
    return folder


def _user_config_folder() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git")


def _read_settings(folder: Path) -> dict[str, str]:
    """Return the section `core` of git's configuration. Only git itself follows its includes."""
    if (listing := _ask_git(folder, "config", "-l")) is not None:
        entries = (entry.partition("\n") for entry in listing if entry.startswith("core."))
        return {key.removeprefix("core."): value for key, _, value in entries}
    parser = configparser.ConfigParser(
        strict=False, allow_no_value=True, interpolation=None, inline_comment_prefixes=("#", ";")
    )
    user_files = [_user_config_folder() / "config", Path(os.path.expanduser("~/.gitconfig"))]
    for file in [Path("/etc/gitconfig"), *user_files, _git_folder(_repository_root(folder)) / "config"]:
        with suppress(configparser.Error):  # it keeps the lines that it understands
            parser.read_file(line.strip() for line in _read_lines(file))
    sections = [parser[name] for name in parser.sections() if name.lower() == "core"]
    return {key: (value or "").strip('"') for section in sections for key, value in section.items()}


def _tracked_names(folder: Path) -> set[str]:
    names = {_composed(name) for name in _ask_git(folder, "ls-files") or ()}
    folders = {name.rpartition("/")[0] for name in names} - {""}
    return names | folders | {parent.as_posix() for name in folders for parent in Path(name).parents}


def _ask_git(folder: Path, *arguments: str) -> list[str] | None:
    """Return the entries that a command lists, or None if git is missing or fails, as it does outside a repository."""
    command = ["git", *arguments, "-z"]
    try:
        done = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return None
    return os.fsdecode(done.stdout).split("\0")[:-1]
