"""What a job sends besides its files, and `geartrain run --dry-run`."""

import json
import os

import pytest

from geartrain.cli.commands.run import run
from geartrain.common.errors import ConfigurationError
from geartrain.pool import secret_files, selection
from geartrain.pool.files import FileSource
from geartrain.pool.run_record import RunRequest
from geartrain.pool.seeds import JobSeeds
from geartrain.pool.shipment import Shipment
from tests.pool.test_selection import create

TOKEN = "hf_" + "madeUp" * 6


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    create(tmp_path / "project", "train.py")
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("GEARTRAIN_POOL", str(tmp_path / "pool"))
    return tmp_path / "project"


def ship(*arguments, **options):
    command = ["train.py", *arguments]
    return Shipment(RunRequest(command=command, **options), command)


def test_secret_argument_travels_only_with_its_variable(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    shipment = ship("--login", TOKEN)
    assert TOKEN.encode() not in shipment.create_manifest(FileSource(), JobSeeds()).encode()
    assert "--env" in shipment.advise("HTTPError: 401")[0]
    assert ship("--login", TOKEN, variables=["HF_TOKEN"]).command == ["train.py", "--login", TOKEN]


def test_large_folder_is_refused_before_any_file_is_read(monkeypatch):
    monkeypatch.setattr(selection, "MAX_BYTES", 1)
    monkeypatch.delattr(secret_files, "search_file")
    with pytest.raises(ConfigurationError, match="limit"):
        ship()


def test_dry_run_lists_everything_with_reasons_and_changes_nothing(project, tmp_path, capsys):
    create(project, "data/a.txt", "data/b.txt", "out/model.bin", "env/pyvenv.cfg", "notes.md")
    create(project, ".gitignore", text="data/\nout/")
    create(project, "explore.ipynb", text=json.dumps(["A" * 100_000, TOKEN]))
    options = {"command": ["train.py", "data/a.txt", "--out", "out", TOKEN], "exclude": ["*.md"], "dry_run": True}
    run(**options, as_json=True)
    listing = json.loads(capsys.readouterr().out)
    assert listing["files"] == {"data/a.txt": 4, "train.py": 4}
    assert listing["held_back"].keys() == {".gitignore", "data", "out", "env", "notes.md", "explore.ipynb"}
    assert listing["held_back_arguments"] == ["argument 4"]

    run(**options)
    text = capsys.readouterr().out
    assert text.startswith("Would send 2 files (8 B):") and TOKEN not in text
    assert "explore.ipynb: contains a Hugging Face token" in text and "out/: ignored by git" in text
    assert os.listdir(tmp_path) == ["project"]
