"""Tests that wrapping loses nothing, and that a shell reads wrapped commands like the originals."""

import shlex
import subprocess

import pytest

from geartrain.common.terminal_text import expand_plural_markers, wrap_command, wrap_table_cell, wrap_text

LONG_STRATEGY = "parallel:" + ",".join(f"option_{index}=value" for index in range(12))


@pytest.mark.parametrize("arguments", [["--strategies", LONG_STRATEGY, "--json"], ["--timeout", "5  min", "-m"] * 9])
def test_shell_reads_wrapped_command_like_the_original(arguments):
    wrapped = wrap_command(shlex.join(["printf", "%s\\n", *arguments]))
    assert max(map(len, wrapped.splitlines())) <= 80
    assert subprocess.check_output(["sh", "-c", wrapped], text=True).splitlines() == arguments


def test_wrapping_keeps_units_code_and_paths_together():
    for padding in range(40, 70):
        text = f"{'x' * padding} 12.5 GiB or `pip install pandas` with {LONG_STRATEGY}\n  advice"
        wrapped = wrap_text(text, "Note ")
        assert max(map(len, wrapped.splitlines())) <= 80 and wrap_text(wrapped) == wrapped
        assert "12.5 GiB" in wrapped and "`pip install pandas`" in wrapped
        assert "".join(wrapped.split()) == "Note" + "".join(text.split())
    assert (path := "/long-folder" * 10) in wrap_text(f"report: {path}")


def test_table_cells_break_between_options():
    assert wrap_table_cell("parameter_server:servers=2,overlap=true", 30) == [
        "parameter_server:servers=2,",
        " overlap=true",
    ]


def test_plurals_follow_the_count_and_code_is_unchanged():
    text = "1 worker(s), 21 more process(es), a.py:3 print(s)"
    assert expand_plural_markers(text) == "1 worker, 21 more processes, a.py:3 print(s)"


def test_long_list_of_layers_is_broken_after_plus_signs():
    lines = wrap_text("overrides=" + "+".join(f"block{i}.attention" for i in range(9)), "Layout    ").splitlines()
    assert max(map(len, lines)) <= 80 and lines[0].endswith("+")
