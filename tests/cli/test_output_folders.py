"""No command replaces results without being asked to, or changes anything outside its output folder."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import geartrain as gt
from geartrain.checkpoint.dcp import DistributedCheckpointWriter
from geartrain.cli.app import app
from geartrain.common.errors import ConfigurationError, OutputError, TaskError
from geartrain.common.options import Option

COMPARE = "compare --task digits --cluster ethernet-1g --workers 2 --strategies ddp --jobs 1"
RUN = "ddp--ethernet-1g--2"


def run(command):
    result = CliRunner().invoke(app, command.split(), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished")
    run(f"{COMPARE} --steps 3 --checkpoint-every 2 --out {folder}")
    return folder


@pytest.fixture(autouse=True)
def out(finished, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(finished, tmp_path / "out")


@pytest.mark.extended
@pytest.mark.parametrize(
    "command",
    [
        f"{COMPARE} --out out",
        "compare --resume out --overwrite",
        "predict --workload alexnet --cluster ethernet-1g --workers 2,4 --plot out/loss.png",
        "reproduce stanza --out out",
        f"report out/{RUN} --out out/index.html",
        "doctor --cluster-out out/cluster.toml",
        f"{COMPARE} --plot out/loss.png",
        "report out --to csv:out",
    ],
)
def test_results_are_not_replaced_by_default(out, command):
    for name in ("cluster.toml", "index.html", "reproduction.json", "steps.csv", "loss.png"):
        (out / name).write_text("earlier")
    before = contents(out)
    with pytest.raises(TaskError) as error:
        run(command)
    # The files above are not ours, so only a command that was given their name may offer to replace them.
    is_ours_or_named = not command.startswith("reproduce") and "csv:" not in command
    assert (Option("overwrite", True) in error.value.options) == is_ours_or_named
    assert contents(out) == before


def test_invalid_request_deletes_nothing_despite_overwrite(out):
    before = contents(out)
    with pytest.raises(ConfigurationError):
        run(f"{COMPARE} --steps 0 --out out --overwrite")
    assert contents(out) == before


def test_overwrite_deletes_earlier_runs_and_keeps_other_files(out):
    (out / "my--notes--1").mkdir()
    setup = {"task": "digits", "cluster": "ethernet-10g", "strategies": "ddp", "workers": 2, "jobs": 1}
    with pytest.raises(TaskError, match="overwrite=True"):
        gt.compare(**setup, steps=1, out=out)
    result = gt.compare(**setup, steps=1, out=out, overwrite=True)
    assert {path.name for path in out.iterdir() if path.is_dir()} == {"my--notes--1", "ddp--ethernet-10g--2"}
    result.save(out)
    with pytest.raises(TaskError, match="overwrite=True"):
        result.save(out)
    result.save(out, overwrite=True)


@pytest.mark.parametrize("command", ["compare --resume out", f"{COMPARE} --out out --overwrite"])
@pytest.mark.parametrize("name", [RUN, f"{RUN}/checkpoints", f"{RUN}/checkpoints/step-00000002", ".in-use"])
def test_symbolic_links_are_not_followed(out, tmp_path, name, command):
    (out / RUN / "run.json").unlink()
    (out / ".in-use").write_text("precious")
    (tmp_path / "outside").mkdir()
    (out / name).symlink_to((out / name).rename(tmp_path / "outside" / "target"))
    before = contents("outside")
    with pytest.raises(TaskError, match="symbolic link"):
        run(command)
    assert contents("outside") == before


def test_exported_runs_have_distinct_names(out):
    shutil.copytree(out, "again")
    assert run("report out again --to csv:tables").split() == [f"out/{RUN}", f"again/{RUN}"]


def test_exports_and_reports_replace_files_on_request():
    prediction = gt.predict(task="digits", cluster="ethernet-1g", workers=2)
    for name, write in {
        "runs.csv": lambda **options: gt.export("out", "csv:.", **options),
        "report.html": prediction.report,
    }.items():
        write()
        Path(name).write_text("earlier")
        with pytest.raises(TaskError, match="overwrite=True"):
            write()
        write(overwrite=True)
        assert Path(name).read_text() != "earlier"


def test_step_count_includes_the_steps_before_resizing():
    (result,) = json.loads(run("compare --resume out --workers 1 --jobs 1 --json"))["runs"]
    assert result["steps"] == 3


def train(steps):
    options = {"engine": "simulated", "cluster": "ethernet-1g", "evaluate": False, "checkpoint_every": 1}
    return gt.train("digits", steps=steps, out="trained", resume=True, **options)


def test_misnamed_checkpoint_deletes_nothing():
    train(2)
    Path("trained/checkpoints/step-00000001").rename("trained/checkpoints/step-00000003")
    before = contents("trained")
    with pytest.raises(ConfigurationError, match="rename it to step-00000001"):
        train(4)
    assert contents("trained") == before


def test_checkpoint_without_metadata_is_reported_and_replaced():
    train(2)
    Path("trained/checkpoints/step-00000002/checkpoint.json").unlink()
    result = train(2)
    assert result.resumed_from == 1 and "checkpoint.json" in result.notes[0]


def test_training_keeps_other_folders_and_writes_ordinary_files():
    Path("trained/.model-backup").mkdir(parents=True)
    train(1)
    assert Path("trained/.model-backup").exists()
    assert len({path.stat().st_mode for path in contents("trained")}) == 1


def test_folder_deleted_while_saving_is_an_output_error():
    writer = DistributedCheckpointWriter(Path("deleted"), 1, 2, {"model": {"weight": torch.zeros(1)}})
    writer.publish_shard_metadata()
    shutil.rmtree("deleted")
    with pytest.raises(OutputError, match="during a run"):
        writer.write([0, 1])


@pytest.mark.extended
@pytest.mark.parametrize("command", [COMPARE, "train --task digits --engine simulated --cluster ethernet-1g"])
def test_resume_takes_a_folder_or_uses_out(command):
    command += " --steps 2"
    rejected = {"--resume": "needs a folder", "--resume new": "to resume in 'new'", "--out a --resume b": "two folders"}
    for flags, message in rejected.items():
        with pytest.raises(ConfigurationError, match=message):
            run(f"{command} {flags}")
    run(f"{command} --out new --resume")
    assert run(f"{command} --resume --out=new") == run(f"{command} --resume new")
    with pytest.raises(ConfigurationError) as error:
        run(f"{command} --out new")
    assert Option("overwrite", True) in error.value.options
