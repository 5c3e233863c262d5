"""The tests that docs/reference/security.md names exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]


def test_named_tests_exist():
    named = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", (ROOT / "docs/reference/security.md").read_text())
    assert len(named) > 20
    assert [(path, name) for path, name in named if f"def {name}(" not in (ROOT / path).read_text()] == []
