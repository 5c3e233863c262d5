"""Tests of the allow-list of prediction functions."""

from pathlib import Path

import pytest

from geartrain.papers.validation.allow_list import ALLOWED_FUNCTIONS, resolve_function
from geartrain.papers.validation.published_results import (
    MISSED,
    UNPREDICTED,
    check_published_results,
    load_published_results,
)
from tests.papers.validation.test_published_results import HEAD

FOLDER = Path(__file__).parents[3] / "geartrain" / "papers" / "studies"
FILES = [path for path in sorted(FOLDER.glob("*.toml")) if "[[figure]]" in path.read_text()]


def test_allow_list_covers_bundled_studies():
    used = {figure.predict for path in FILES for figure in load_published_results(path).figure}
    listed = {f"{module}:{name}" for module, names in ALLOWED_FUNCTIONS.items() for name in names}
    assert len(FILES) > 10 and used <= listed
    for text in listed:
        assert resolve_function(text).__module__ == text.partition(":")[0]


@pytest.mark.parametrize(
    ("predict", "given"),
    [
        ("os:mkdir", '{ path = "FOLDER" }'),
        ("geartrain.papers.validation.case_runner:os", "{}"),
        (
            "geartrain.papers.validation.predicted_metrics:step_time",
            '{ strategy = "FOLDER.py:Mine", cluster = "local", workload = "resnet50", ranks = 2, batch = 2 }',
        ),
        (
            "geartrain.papers.validation.predicted_metrics:step_time",
            '{ strategy = "single", cluster = "local", workload = "FOLDER.py:model", ranks = 1, batch = 2 }',
        ),
    ],
)
def test_untrusted_file_cannot_run_code(tmp_path, predict, given):
    made = tmp_path / "made"
    made.with_suffix(".py").write_text(f"import os\nos.mkdir({str(made)!r})\n")
    text = 'name = "a"\nsetup = "a"\npublished = 7\nlocation = "a"\norigin = "read"\nkind = "at_least"\n'
    path = tmp_path / "one.toml"
    path.write_text(f'{HEAD}[[figure]]\n{text}predict = "{predict}"\nargs = {given.replace("FOLDER", str(made))}\n')
    section = check_published_results(tmp_path)
    assert section.missed == 1 and MISSED not in section.rows[0]
    assert section.rows[0][-1].startswith(UNPREDICTED) and "trust=True" in section.rows[0][-1]
    assert not made.exists()
