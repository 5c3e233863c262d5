"""Tests that resuming runs a Python file named in the saved options only with `--trust`."""

import pytest

from geartrain.cli.main import main
from geartrain.common.errors import TaskError
from geartrain.common.usercode import loader
from geartrain.core.trace.run_files import checksummed_json, read_checksummed_json
from geartrain.tasks.causal_lm.task import CausalLM
from tests.printed_text import unwrapped


def run(*words):
    with pytest.raises(SystemExit) as ended:
        main(["compare", *map(str, words)])
    return ended.value.code


@pytest.mark.extended
def test_resume_requires_trust_for_saved_python_file(tmp_path, capfd):
    mine, folder = tmp_path / "mine.py", tmp_path / "runs"
    mine.write_text(
        "from pathlib import Path\nfrom geartrain import Single\n"
        "with Path(__file__).with_suffix('.log').open('a') as file:\n    file.write('ran ')\n"
        "class Mine(Single):\n    name = 'mine'\n"
    )
    options = ("--task", "digits", "--strategies", f"{mine}:Mine", "--workers", 1, "--steps", 1)
    assert run(*options, "--out", folder) == 0
    loader._load_module.cache_clear()  # as in another process
    assert run("--resume", folder) == 2
    error = unwrapped(capfd.readouterr().err)
    assert "mine.py; review it, and pass --trust" in error and "Traceback" not in error
    assert mine.with_suffix(".log").read_text() == "ran "
    assert run("--resume", folder, "--trust") == 0
    assert "running " in unwrapped(capfd.readouterr().err)
    assert mine.with_suffix(".log").read_text() == "ran ran "


def test_resume_requires_trust_to_download_a_model(tmp_path, capfd, monkeypatch):
    def download(self):
        raise TaskError("reached the Hub")

    monkeypatch.setattr(CausalLM, "__post_init__", download)
    assert run("--task", "digits", "--strategies", "single", "--workers", 1, "--steps", 1, "--out", tmp_path) == 0
    grid = read_checksummed_json(tmp_path / "grid.json", "grid")
    grid["arguments"]["task"] = task = "causal-lm:model=somebody/model,data=a.txt"
    (tmp_path / "grid.json").write_bytes(checksummed_json(grid))
    for flags in ((), ("--trust",), ("--task", task)):
        assert run("--resume", tmp_path, *flags) == 2
        assert ("reached the Hub" if flags else "pass --trust") in unwrapped(capfd.readouterr().err)
