"""Runs the examples of a page in the current folder, as a reader would."""

import ast
import os
import re
import subprocess
from dataclasses import dataclass, field
from typing import Any

import pytest

from geartrain.cli.main import main
from tests.docs.excerpts import assert_is_excerpt, rewrite
from tests.docs.pages import ROOT, Example, path_of
from tests.runtime.launch.launching import free_port

DOES_NOT_FIT = "# does not fit"
_SHOWN_FAILURE = re.compile(r"^([A-Z][a-z]+[A-Z]\w+: |Does not fit|No run finished)", re.MULTILINE)
"""The name of an exception, or a negative verdict."""


@dataclass
class PageRunner:
    """Cells and geartrain's commands run in this process, which saves importing PyTorch for each."""

    page: str
    capture: pytest.CaptureFixture[str]
    variables: dict[str, Any] = field(default_factory=lambda: {"__name__": "__main__"})
    """The namespace that the cells share."""
    outputs: dict[str, str] = field(default_factory=dict)
    """What each example printed, by its source."""

    def run(self, example: Example) -> None:
        """Run a command or a cell, and check its exit code and the output that the page shows."""
        self.capture.readouterr()
        exit_code = 0
        if example.kind == "cell":
            self._run_cell(example.source)
        else:
            exit_code = run_command(example.words)
        out, err = self.capture.readouterr()
        output = _with_relative_paths(out + err)
        self.outputs[example.source] = output

        assert exit_code in _expected_exit_codes(example), f"exit code {exit_code}:\n{output}"
        if example.shown and os.environ.get("GEARTRAIN_REWRITE_DOCS"):
            has_answer = exit_code == 0 or _SHOWN_FAILURE.search(out)
            if has_answer and out and "...\n" not in example.shown:
                output = _with_relative_paths(out)  # standard error has the progress
            rewrite(path_of(self.page), example.shown, output)
        else:
            assert_is_excerpt(example.shown, output)

    def outputs_of(self, part: str) -> list[str]:
        """Return the outputs of the examples that contain `part`. There must be one."""
        outputs = [output for source, output in self.outputs.items() if part in source]
        assert outputs, f"no example contains {part!r}"
        return outputs

    def _run_cell(self, source: str) -> None:
        """Run a cell, and print its last expression as a notebook does."""
        *statements, last = ast.parse(source).body
        exec(compile(ast.Module(statements, []), self.page, "exec"), self.variables)
        if isinstance(last, ast.Expr):
            value = eval(compile(ast.Expression(last.value), self.page, "eval"), self.variables)
            if value is not None:
                print(repr(value))
        else:
            exec(compile(ast.Module([last], []), self.page, "exec"), self.variables)


def run_command(words: list[str]) -> int:
    """Run a command without a shell, print its output and return its exit code."""
    if words[0] == "geartrain":
        with pytest.raises(SystemExit) as exit_info:
            main(words[1:])
        if exit_info.value.code == 130:
            raise KeyboardInterrupt  # the command has handled Ctrl-C, which must stop pytest too
        return int(exit_info.value.code or 0)
    environ = os.environ | {"PET_MASTER_PORT": str(free_port())}  # another test may hold torchrun's default port
    done = subprocess.run(words, env=environ, capture_output=True, text=True)
    print(done.stdout + done.stderr)
    return done.returncode


def _with_relative_paths(output: str) -> str:
    return output.replace(f"{os.getcwd()}/", "").replace(f"{ROOT}/", "")


def _expected_exit_codes(example: Example) -> tuple[int, ...]:
    """A command may fail only if the page says so, in a comment or in the output that it shows."""
    if example.source.endswith(DOES_NOT_FIT):
        return (1,)
    if _SHOWN_FAILURE.search(example.shown):
        return (1, 2)
    return (0,)
