"""Reads README.md and docs/, and finds their examples.

| block | is |
|---|---|
| any with `title="NAME"` | a file, which other examples may use |
| `bash` | one command per line |
| `console`, or any that begins with `$ ` | commands after `$ `, each above what it prints |
| `python` | a notebook cell; a block without a language directly below it is what it prints |
"""

import re
import shlex
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = {"README.md": (ROOT / "README.md").read_text(encoding="utf-8")} | {
    path.relative_to(DOCS).as_posix(): path.read_text(encoding="utf-8") for path in sorted(DOCS.rglob("*.md"))
}

BLOCK = re.compile(r"^ *```(\w*)(?: title=\"([\w.]+)\")?\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_CELL_OUTPUT = re.compile(r"\s*```\n(?!\$ )(.*?)^```$", re.MULTILINE | re.DOTALL)
_PROMPT = re.compile(r"^\$ ((?:.*\\\n)*.*)\n", re.MULTILINE)


@dataclass(frozen=True)
class Example:
    """A command, a Python cell or a file of a page."""

    kind: Literal["command", "cell", "file"]
    source: str
    shown: str = ""
    """The output that the page shows for it."""
    title: str = ""

    @property
    def name(self) -> str:
        return self.title or self.source

    @property
    def words(self) -> list[str]:
        return shlex.split(self.source.replace("\\\n", " "), comments=True)


def path_of(page: str) -> Path:
    return ROOT / page if page == "README.md" else DOCS / page


def find_examples(text: str) -> Iterator[Example]:
    """Yield the examples of a page in order. Raises `ValueError` for a block that may hide one."""
    if "```" in BLOCK.sub("", text):
        raise ValueError("a code fence has options other than a title, or is not closed")
    outputs = set()
    for block in BLOCK.finditer(text):
        language, title, body = block.groups()
        body = textwrap.dedent(body)
        if title:
            yield Example("file", body, title=title)
        elif body.startswith("$ "):
            parts = _PROMPT.split(body)
            for command, shown in zip(parts[1::2], parts[2::2], strict=True):
                yield Example("command", _join_lines(command), shown)
        elif language in ("bash", "console"):
            for line in _join_lines(body).splitlines():
                if shlex.split(line, comments=True):
                    yield Example("command", line)
        elif language == "python":
            output = _CELL_OUTPUT.match(text, block.end())
            if output:
                outputs.add(output.end())
            yield Example("cell", body, output[1] if output else "")
        elif block.end() not in outputs and not _is_text(language, body):
            raise ValueError(f"mark this block as bash or python, or as text if it is no example:\n{body}")


def _join_lines(command: str) -> str:
    return re.sub(r" *\\\n *", " ", command)


def _is_text(language: str, body: str) -> bool:
    if language == "text":
        return not re.search(r"^(geartrain|torchrun|python|pip|import) ", body, re.MULTILINE)
    return language in ("toml", "yaml", "json", "diff")
