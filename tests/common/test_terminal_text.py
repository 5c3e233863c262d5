"""Tests that wrapping loses nothing, and that what a reader may copy stays whole."""

import pytest

from geartrain.common.terminal_text import expand_plural_markers, wrap_text

LONG_STRATEGY = "parallel:" + ",".join(f"option_{index}=value" for index in range(12))


@pytest.mark.parametrize(
    "line",
    [
        f"  geartrain compare --strategies {LONG_STRATEGY} --timeout '5  min'",
        "torchrun --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint node-0 -m geartrain doctor",
        f"      task.py:12 in loss: return {' + '.join(['model(inputs)'] * 9)}",
        f'  File "{"/my folder" * 9}/task.py", line 12, in loss',
    ],
)
def test_commands_and_source_lines_stay_whole(line):
    assert wrap_text(f"Try:\n{line}") == f"Try:\n{line}"


def test_long_words_and_inline_code_stay_whole():
    for piece in (LONG_STRATEGY, "/long-folder" * 10, f"`geartrain run train.py {'--flag value ' * 9}--last`"):
        assert wrap_text(f"Use {piece} instead.").splitlines() == ["Use", piece, "instead."]


def test_wrapping_keeps_units_code_and_paths_together():
    for padding in range(40, 70):
        text = f"{'x' * padding} 12.5 GiB or `pip install pandas` with {'more words ' * 9}\n  advice"
        wrapped = wrap_text(text, "Note ")
        assert max(map(len, wrapped.splitlines())) <= 80 and wrap_text(wrapped) == wrapped
        assert "12.5 GiB" in wrapped and "`pip install pandas`" in wrapped
        assert "".join(wrapped.split()) == "Note" + "".join(text.split())


def test_plurals_follow_the_count_and_code_is_unchanged():
    text = "1 worker(s), 21 more process(es), a.py:3 print(s)"
    assert expand_plural_markers(text) == "1 worker, 21 more processes, a.py:3 print(s)"
