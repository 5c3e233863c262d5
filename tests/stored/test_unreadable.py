"""A newer or damaged file gets an error that names it and a remedy, and nothing is changed."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest
import torch

import geartrain as gt
from geartrain.checkpoint.files import checkpoint_path
from geartrain.common.errors import ConfigurationError, FormatVersionError
from geartrain.common.stored_formats import LAST_RUN, StoredFormat
from geartrain.core.trace.run_files import checksummed_json
from geartrain.integrations.unchanged.trainings import script_training
from geartrain.pool.run_record import RecordFile, RunRequest
from tests.cli.calls import run_cli
from tests.stored.released import FIXTURES, copy_last_run, copy_pool
from tests.tiers import slow

pytestmark = [pytest.mark.multi, pytest.mark.timeout(400)]

CHECKPOINT = "run/checkpoints/step-00000006"
SCRIPT_CHECKPOINT = ".geartrain/loop/run-1/step-00000006"


def contents(folder=Path()):
    """A failed run may update the list of its files."""
    paths = [path for path in folder.rglob("*") if path.is_file()]
    return {path: path.read_bytes() for path in paths if not path.name.endswith((".geartrain-files", "lock"))}


def make_newer(path):
    content = json.loads(path.read_text())
    content.pop("checksum", None)
    path.write_bytes(checksummed_json(content | {"format": 99}))


def cut_off(path):
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def assert_helpful(message, name, spoil):
    problem, _, remedy = message.partition("\n")
    assert name in "".join(message.split())
    assert ("newer geartrain" in problem) == ("upgrade geartrain" in remedy) == (spoil is make_newer)
    assert remedy.strip()


def assert_refused(run_program, case, name, spoil):
    before = contents()
    outcome = run_program(case, resume=True)
    assert outcome.get("is_clear"), outcome
    assert_helpful(outcome["error"], name, spoil)
    assert contents() == before


@pytest.mark.parametrize("spoil", [make_newer, cut_off])
@pytest.mark.parametrize(
    ("case", "pattern"),
    [
        ("train-ddp", f"{CHECKPOINT}/checkpoint.json"),
        ("train-ddp", "run/run.json"),
        ("train-elastic", f"{CHECKPOINT}/checkpoint.json"),
        ("script", f"{SCRIPT_CHECKPOINT}/checkpoint.json"),
        ("compare", "run/grid.json"),
        ("compare", "run/ddp-*/run.json"),
        ("search", "run/search.json"),
        ("search", "run/confirmation/ddp-*/run.json"),
        ("transformers-diloco", "output/*/.geartrain/*/manifest.json"),
        ("lightning-diloco", "saved.ckpt.geartrain/*/manifest.json"),
    ],
)
@pytest.mark.extended_unless(case=["train-ddp", "script"])
def test_a_file_of_a_folder(case, pattern, spoil, copy_fixture, run_program):
    copy_fixture(case)
    (path,) = Path().glob(pattern)
    spoil(path)
    assert_refused(run_program, case, str(path), spoil)


@pytest.mark.parametrize("spoil", [make_newer, cut_off])
@pytest.mark.parametrize(
    ("case", "pattern", "entry", "key", "name"),
    [
        ("job-elastic", "rank-0.pt", "job", "geartrain_format", "job.load_state_dict"),
        ("transformers-elastic", "output/*/optimizer.pt", "geartrain", "format", "output/checkpoint-6"),
        ("lightning-elastic", "saved.ckpt", "geartrain", "format", "saved.ckpt"),
    ],
)
@pytest.mark.extended_unless(case=["job-elastic"])
def test_a_state_inside_another_file(case, pattern, entry, key, name, spoil, copy_fixture, run_program):
    copy_fixture(case)
    (path,) = Path().glob(pattern)
    saved = torch.load(path)
    if spoil is make_newer:
        saved[entry][key] = 99
    else:
        del saved[entry]["job"]
    torch.save(saved, path)
    assert_refused(run_program, case, name, spoil)


@pytest.mark.parametrize(
    ("case", "pattern"),
    [("train-ddp", CHECKPOINT), ("script", SCRIPT_CHECKPOINT), ("compare", "run/ddp-*/checkpoints/step-*")],
)
@pytest.mark.extended_unless(case=["train-ddp"])
def test_a_newer_checkpoint_is_not_skipped_for_an_earlier_one(case, pattern, copy_fixture, run_program):
    copy_fixture(case)
    (earlier,) = Path().glob(pattern)
    path = shutil.copytree(earlier, checkpoint_path(earlier.parent, 9)) / "checkpoint.json"
    make_newer(path)
    assert_refused(run_program, case, str(path), make_newer)


@pytest.mark.parametrize(
    ("case", "checkpoint", "step"),
    [
        ("train-ddp", CHECKPOINT, 3),
        slow("train-ddp", CHECKPOINT, 9),
        slow("script", SCRIPT_CHECKPOINT, 3),
        ("script", SCRIPT_CHECKPOINT, 9),
    ],
)
@pytest.mark.extended
def test_a_damaged_checkpoint_outlives_the_run_that_skips_it(case, checkpoint, step, copy_fixture, run_program):
    """The run saves after every step, so it needs the name of a later one, and cleans up around an earlier one."""
    copy_fixture(case)
    damaged = shutil.copytree(checkpoint, checkpoint_path(Path(checkpoint).parent, step))
    record = damaged / ".geartrain-files"
    record.write_text(record.read_text().replace(Path(checkpoint).name, damaged.name))
    cut_off(damaged / "checkpoint.json")
    before = sorted(contents(damaged).values())
    expected = json.loads((FIXTURES / "uninterrupted.json").read_text())[case]
    assert run_program(case, resume=True, checkpoint_every=1) == {"result": pytest.approx(expected, abs=1e-5)}
    kept = damaged if step == 3 else damaged.with_name(f"damaged-{damaged.name}")
    assert sorted(contents(kept).values()) == before


@pytest.mark.parametrize(
    ("case", "pattern", "path"),
    [
        ("job-elastic", "rank-0.pt", ["job", "geartrain_format"]),
        ("lightning-elastic", "saved.ckpt", ["geartrain", "format"]),
        ("lightning-diloco", "*/*/manifest.json", ["format"]),
    ],
)
@pytest.mark.extended
def test_new_states_have_a_version(case, pattern, path, run_program):
    if case.startswith("lightning"):
        pytest.importorskip("lightning")
    run_program(case, stop=6)
    (file,) = Path().glob(pattern)
    value = json.loads(file.read_text()) if file.suffix == ".json" else torch.load(file)
    for key in path:
        value = value[key]
    assert value >= 1


# --- the pool ---


@pytest.fixture
def pool(tmp_path, monkeypatch):
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.chdir(project)
    monkeypatch.setenv("GEARTRAIN_POOL", str(tmp_path / "pool"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    copy_pool(tmp_path / "pool")
    return tmp_path / "pool"


def assert_command_refused(capsys, arguments, path, spoil, folder):
    before = contents(folder)
    code, _, error = run_cli(capsys, *arguments)
    assert code == 2 and "not-a-secret" not in error
    assert path.name in "".join(error.split())
    assert ("upgrade geartrain" in " ".join(error.split())) == (spoil is make_newer)
    assert contents(folder) == before


@pytest.mark.parametrize("spoil", [make_newer, cut_off])
@pytest.mark.parametrize("arguments", [["invite", "tablet"], ["status"], ["run", "sft.py"]])
def test_a_pools_credentials(arguments, spoil, pool, capsys):
    Path("sft.py").touch()
    path = pool / "server/credentials.json"
    spoil(path)
    assert_command_refused(capsys, arguments, path, spoil, pool)


@pytest.mark.parametrize("spoil", [make_newer, cut_off])
def test_the_note_about_a_pools_server(spoil, pool, capsys):
    path = pool / "server/process.json"
    path.write_text(json.dumps({"pid": os.getpid(), "start_time": 0, "listen_address": "", "is_background": True}))
    assert not gt.JobServer().is_running  # the release wrote no version
    spoil(path)
    assert_command_refused(capsys, ["serve", "--stop"], path, spoil, pool)


@pytest.mark.parametrize("spoil", [make_newer, cut_off])
def test_an_invite(spoil, pool, capsys):
    path = pool / "invite"
    line = path.read_text().replace("gt1-", "gt2-") if spoil is make_newer else path.read_text()[:40]
    path.write_text(line)
    assert_command_refused(capsys, ["join"], path, spoil, pool)
    with pytest.raises(ConfigurationError) as raised:
        gt.Invite.load(line)
    assert_helpful(str(raised.value), "invite", spoil)


@pytest.mark.parametrize("spoil", [make_newer, cut_off, lambda path: path.write_text("{}")])
@pytest.mark.parametrize("arguments", [["run", "--resume"], ["run", "sft.py"]])
def test_the_record_of_the_last_run(arguments, spoil, pool, tmp_path, capsys):
    path, _ = copy_last_run(Path.cwd(), pool, tmp_path / "cache")
    spoil(path)
    assert_command_refused(capsys, arguments, path, spoil, tmp_path)


def find_checkpoint(monkeypatch):
    """Do what the script of `geartrain run --resume` does."""
    request = RecordFile.of_working_folder().read().last_run
    assert request == RunRequest(command=["sft.py", "--fast"], strategy="ddp", exclude=["notes"])
    variables = RecordFile.of_working_folder(request.command_hash).script_variables() | {"GEARTRAIN_RESUME": "1"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys, "argv", request.command)
    with script_training(is_first_process=True) as training:
        return training, training.find_checkpoint(lambda: "that of another experiment")


def test_the_two_records_of_the_release_become_one(pool, tmp_path, monkeypatch, caplog):
    caplog.set_level("ERROR", logger="geartrain")  # xdist cannot pass on a log with the name below
    path, second_path = copy_last_run(Path.cwd(), pool, tmp_path / "cache")
    with RecordFile.of_working_folder().edit():  # as a launcher does, whose script may fail before it trains
        pass
    assert json.loads(path.read_text())["format"] == LAST_RUN.version
    training, checkpoint = find_checkpoint(monkeypatch)
    assert checkpoint == str(Path("output/checkpoint-6").absolute())
    later = Path("checkpoint-\udcff").absolute()  # a name that is not UTF-8
    later.touch()
    training.note_checkpoint(later)
    second_path.unlink()
    assert find_checkpoint(monkeypatch)[1] == str(later)


def test_the_releases_second_record(pool, tmp_path, monkeypatch):
    _, path = copy_last_run(Path.cwd(), pool, tmp_path / "cache")
    cut_off(path)
    before = contents(tmp_path)
    with pytest.raises(ConfigurationError) as raised:
        find_checkpoint(monkeypatch)
    assert_helpful(str(raised.value), str(path), cut_off)
    assert contents(tmp_path) == before


# --- the mechanism ---


def test_each_version_gets_the_later_migrations_in_order():
    migrations = (lambda old: {"text": old["text"] + "b"}, lambda old: {"text": old["text"] + "c"})
    stored = StoredFormat(description="note", oldest=4, migrations=migrations)
    for content in ({"text": "a"}, {"format": 5, "text": "ab"}, stored.stamp({"text": "abc"})):
        assert stored.upgrade(content, "here") == {"text": "abc"}
    for version in (3, 7):
        with pytest.raises(FormatVersionError, match=f"format {version}"):
            stored.upgrade({"format": version, "text": ""}, "here")
    for content in ([], {}, {"format": "6"}, {"format": True}):
        with pytest.raises(ConfigurationError, match="damaged"):
            stored.upgrade(content, "here")
