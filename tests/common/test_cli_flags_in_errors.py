"""Messages that name command-line flags read as Python for Python callers."""

import pytest

from geartrain.common.cli_flags_in_errors import keep_flag_names_in_errors
from geartrain.report.result import Paragraph, as_text


@pytest.mark.parametrize(
    ("text", "style", "expected"),
    [
        ("list price; change with --price", "", "list price; change with price=..."),
        ("as TP 2 (--emit megatron)", "", 'as TP 2 (emit="megatron")'),
        ("give --workers 16 --batch 64.", "", "give workers=16, batch=64."),
        ("--steps N checks more; so does --shapes-only", "", "steps=... checks more; so does shapes_only=True"),
        ("give --cluster dgx-a100, or --seeds 7,", "", 'give cluster="dgx-a100", or seeds=[7]'),
        ("see `geartrain compare --out`", "", "see `geartrain compare --out`"),
        (
            "  --strategies fsdp \\\n    --workers 8 --resume",
            "code",
            '  strategies="fsdp",\n  workers=8,\n  resume=True',
        ),
        ("geartrain predict --workers 8", "code", "geartrain predict --workers 8"),
    ],
)
def test_flags_become_keyword_arguments(text, style, expected):
    assert as_text([Paragraph(text, style)]) == expected
    with keep_flag_names_in_errors():
        assert as_text([Paragraph(text, style)]) == text
