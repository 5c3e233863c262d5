"""Tests of training into a URL, on fsspec's memory file system and on an S3 server."""

import uuid
from pathlib import Path

import fsspec
import pytest
import torch
from safetensors.torch import load
from typer.testing import CliRunner

import geartrain as gt
from geartrain.checkpoint import writer
from geartrain.checkpoint.files import latest_checkpoint, list_checkpoints
from geartrain.cli.app import app
from geartrain.common.errors import ConfigurationError, OutputError, TaskError
from geartrain.common.output_files import claim_folder
from geartrain.common.storage import list_files, parse_location, remove_tree
from tests.conformance.tasks import CurveFitTask

pytestmark = pytest.mark.usefixtures("workdir")


@pytest.fixture
def memory():
    url = f"memory://{uuid.uuid4().hex}"
    yield url
    remove_tree(parse_location(url))


def train(out, steps, **options):
    options = {"strategy": "fsdp", "workers": 2, "checkpoint_every": 2, "engine": "simulated", **options}
    return gt.train(CurveFitTask(), steps=steps, batch=8, out=out, **options)


def run(command):
    result = CliRunner().invoke(app, command.split(), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def names(folder):
    relative = [path.relative_to(folder).as_posix() for path in list_files(folder)]
    return sorted(name for name in relative if not name.endswith(".in-use-by"))


def check_url_is_like_a_folder(url, workdir):
    train("local", 3)
    expected = train("local", 6, resume=True)
    train(url, 3)
    with pytest.raises(TaskError, match="already contains results"):
        train(url, 6)
    result = train(url, 6, resume=True)
    assert result.resumed_from == 3 and result.quality.losses == expected.quality.losses
    assert names(result.out) == names(expected.out)
    saved = load((result.model_folder / "model.safetensors").read_bytes())
    for weights in (saved, result.model.state_dict()):
        torch.testing.assert_close(weights, dict(expected.model.state_dict()), rtol=0, atol=0)
    assert run(f"report {url}").strip() == "report.html"
    assert sorted(path.name for path in workdir.glob("[!.]*")) == ["local", "report.html"]

    theirs = [result.out / "model" / "README.md", latest_checkpoint(result.out / "checkpoints") / "notes.txt"]
    for path in theirs:
        path.write_text("theirs")
    train(url, 1, overwrite=True)
    assert [path.name for path in list_checkpoints(result.out / "checkpoints")] == ["step-00000001"]
    assert [path.read_text() for path in theirs] == ["theirs", "theirs"]


@pytest.mark.extended
def test_a_url_is_like_a_folder(memory, workdir):
    check_url_is_like_a_folder(f"{memory}/run", workdir)


@pytest.mark.extended
def test_a_bucket_is_like_a_folder(object_store, workdir):
    check_url_is_like_a_folder(f"{object_store}/run", workdir)


def test_a_file_url_is_a_local_folder(workdir):
    assert train(f"file://{workdir}/run", 1).out == workdir / "run"
    assert [path.name for path in workdir.iterdir()] == ["run"]


@pytest.mark.extended
def test_the_command_resumes_a_url(memory):
    command = "train --task digits --engine simulated --no-evaluate"
    run(f"{command} --steps 1 --out {memory}/run")
    assert "from step 1" in run(f"{command} --steps 2 --resume {memory}/run")


@pytest.mark.extended
@pytest.mark.parametrize("is_url", [False, True])
@pytest.mark.parametrize(("killed_at", "resumed_from"), [(2, None), (4, 2)])
def test_a_run_that_is_killed_before_the_commit_resumes(killed_at, resumed_from, is_url, memory, monkeypatch):
    out = f"{memory}/run" if is_url else "run"
    commit = writer.commit_checkpoint

    def commit_or_die(checkpoint, metadata):
        if checkpoint.name.endswith(str(killed_at)):
            raise OutputError("killed")
        commit(checkpoint, metadata)

    with monkeypatch.context() as patch, pytest.raises(OutputError, match="killed"):
        patch.setattr(writer, "commit_checkpoint", commit_or_die)
        train(out, 5)
    assert train(out, 5, resume=True).resumed_from == resumed_from


def test_a_run_stops_when_another_takes_over_its_url(memory, monkeypatch):
    folder = parse_location(memory) / "checkpoints"
    commit = writer.commit_checkpoint

    def commit_and_lose_folder(checkpoint, metadata):
        commit(checkpoint, metadata)
        claim_folder(folder)

    monkeypatch.setattr(writer, "commit_checkpoint", commit_and_lose_folder)
    with pytest.raises(OutputError, match="taken over"):
        train(memory, 5)
    assert [path.name for path in list_checkpoints(folder)] == ["step-00000002"]


@pytest.mark.extended
def test_an_outage_does_not_pass_for_a_damaged_checkpoint(memory, monkeypatch):
    folder = train(memory, 4).out
    before = names(folder)
    open_file = type(folder).open

    def open_unless_shards(path, *args, **kwargs):
        if "step-00000004" in str(path) and path.suffix == ".distcp":
            raise ConnectionError("timed out")
        return open_file(path, *args, **kwargs)

    monkeypatch.setattr(type(folder), "open", open_unless_shards)
    with pytest.raises(OutputError, match="timed out"):
        train(memory, 6, resume=True)
    assert names(folder) == before


@pytest.mark.parametrize("out", ["s4://bucket/run", "s3://", "oci://bucket/run", "memory://bucket/run"])
def test_an_unusable_url_is_rejected(out, workdir):
    with pytest.raises(ConfigurationError, match=out):
        train(out, 1, engine="real")
    assert list(workdir.iterdir()) == []


@pytest.mark.extended
def test_a_missing_bucket_and_bad_credentials_are_rejected(object_store, monkeypatch):
    with pytest.raises(TaskError, match="bucket does not exist"):
        train("s3://missing/run", 1)
    assert not parse_location("s3://missing").exists()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    parse_location(object_store).fs.clear_instance_cache()
    with pytest.raises(TaskError, match="signature"):
        train(f"{object_store}/run", 1)


@pytest.mark.parametrize(
    "command",
    [
        "compare --task digits --workers 2 --strategies ddp --steps 1 --out s3://bucket/run",
        "compare --task digits --workers 2 --strategies ddp --steps 1 --plot s3://bucket/loss.png",
        "train --task digits --task digits:width=8 --steps 1 --out memory://bucket/run",
        "predict --workload alexnet --cluster ethernet-1g --workers 2,4 --plot gs://bucket/speed.png",
        "reproduce stanza --out s3://bucket/run",
        "doctor --cluster-out s3://bucket/cluster.toml",
        "report . --out s3://bucket/report.html",
    ],
)
def test_other_commands_refuse_a_url(command, workdir):
    with pytest.raises(TaskError, match="URL"):
        run(command)
    assert list(workdir.iterdir()) == []


@pytest.mark.parametrize("location", ["~/runs/a", "file://~/runs/a", "file://runs/a", "file:///runs/a", "file:/runs/a"])
def test_local_locations_mean_what_they_do_in_fsspec(location):
    assert parse_location(location).absolute() == Path(fsspec.url_to_fs(location)[1])
