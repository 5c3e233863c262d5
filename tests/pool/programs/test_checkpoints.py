"""The checkpoints that travel with a program, and the requests that `run --nodes` refuses."""

import os
import time

import pytest

from geartrain.cli.commands.run import run
from geartrain.common.errors import ConfigurationError
from geartrain.pool.files import FileCache, FileSource
from geartrain.pool.job_folder import JobFolder
from geartrain.pool.programs import shipment as shipment_module
from geartrain.pool.programs.paths import save_written_files
from geartrain.pool.programs.shipment import ProgramShipment
from geartrain.pool.run_record import RunRequest
from geartrain.pool.seeds import JobSeeds


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("GEARTRAIN_POOL", str(tmp_path / "pool"))
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.chdir(project)
    (project / ".gitignore").write_text("*\n!train.py\n")

    def write(*names):
        for name in names:
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(name)

    write("train.py")
    return write


def ship(*arguments, **options):
    request = RunRequest(command=["train.py", *arguments], nodes=2, **options)
    return ProgramShipment(request, request.command)


def test_ignored_checkpoints_travel_and_other_ignored_files_do_not(write, tmp_path):
    sent = ["snapshot.pt", "a/step-5/trainer_state.json", "a/step-5/x.bin", "b/.metadata", "b/__1_0.distcp"]
    sent += ["my_checkpoints/1/state.json", "named/latest", "written.json", "lightning_logs/0/last.ckpt"]
    kept = ["notes.txt", "data/train.pt", "old/model.pt", "named/.env", "named/credentials.json", ".cache/a.pt"]
    write(*sent, *kept)
    os.symlink(tmp_path / "project/notes.txt", "link.pt")
    save_written_files(tmp_path / "project", ["written.json"])
    selection = ship("--output_dir", "named", exclude=["old"]).selection
    assert set(selection.files) == {"train.py", *sent}
    assert not selection.unsent


def test_a_folder_is_listed_as_held_back_only_if_it_has_other_files(write):
    write("checkpoints/1/model.pt", "runs/model.pt", "runs/notes.txt")
    held_back = ship().selection.held_back
    assert "checkpoints" not in held_back and held_back["runs"] == "ignored by git (only its other files)"


def test_a_restart_sends_all_that_the_job_has_written(write):
    write("notes.txt")
    first = ship()
    time.sleep(0.02)
    write("progress/latest")
    assert set(first.renewed().renewed().selection.files) == {"train.py", "progress/latest"}


def test_checkpoints_keep_their_times(write, tmp_path):
    write("new.pt", "old.pt")
    os.utime("old.pt", (5, 5))
    manifest = ship().create_manifest(FileSource(), JobSeeds())
    cache = FileCache(tmp_path, None)
    for name, content in manifest.files.items():
        cache.path(content).write_text(name)
    folder = JobFolder(tmp_path / "job", manifest)
    folder.unpack(cache.copy, tmp_path / "kept")
    assert [(folder.working / name).stat().st_mtime_ns for name in ("new.pt", "old.pt")] == [
        os.stat("new.pt").st_mtime_ns,
        5 * 10**9,
    ]


def test_an_output_folder_that_cannot_be_mirrored_is_named(write, tmp_path, capsys):
    os.symlink(tmp_path, "scratch")
    run(["train.py", "--output_dir", "scratch/a", "--save-dir=../b", "--log-dir", "logs"], nodes=2, dry_run=True)
    assert [line.split()[1] for line in capsys.readouterr().err.splitlines()] == ["../b", "scratch/a"]


def test_too_many_checkpoints_are_refused_unless_they_are_included(write, monkeypatch):
    monkeypatch.setattr(shipment_module, "MAX_CHECKPOINT_BYTES", 10)
    write("runs/first.pt")
    with pytest.raises(ConfigurationError, match=r"(?s)13 B  runs\n.*--exclude PATH"):
        ship()
    assert "runs/first.pt" in ship(include=["runs"]).selection.files


@pytest.mark.parametrize(
    ("command", "options", "message"),
    [
        (["train.py"], {"strategy": "ddp"}, "do not apply"),
        (["train.py"], {"min_nodes": 2}, "do not apply"),
        (["env", "torchrun", "--nproc-per-node=2", "train.py"], {}, "in place of torchrun"),
    ],
)
def test_what_contradicts_nodes_is_refused(write, command, options, message):
    with pytest.raises(ConfigurationError, match=message):
        run(command, nodes=2, dry_run=True, **options)
