"""The law that geartrain deletes and replaces only the files that it wrote."""

import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import geartrain as gt
from geartrain.common.errors import OutputError, TaskError
from geartrain.common.output_files import output_folder, publish_folder, remove_outputs, write_files_atomically

OUTPUTS = ("result.json", "model")
PATHS = ("result.json", "notes.txt", "model/weights", "model/net.py", "model/parts/a", "model/.hidden")


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def visible_files(folder):
    files = [path for path in folder.rglob("[!.]*") if path.is_file()]
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


def run_command(folder, mode, text):
    """Write a result and a model folder, as `train` does."""
    with output_folder(folder, OUTPUTS, overwrite=mode == "overwrite", resume=mode == "resume"):
        if mode == "overwrite":
            remove_outputs(folder, OUTPUTS)
        write_files_atomically({folder / "result.json": text.encode()})
        unfinished = Path(tempfile.mkdtemp(dir=folder, prefix="."))
        write(unfinished / "weights", text)
        write(unfinished / "parts/a", text)
        publish_folder(unfinished, folder / "model")


@pytest.mark.extended
@settings(max_examples=150)
@given(st.lists(st.sampled_from([*PATHS, "new", "resume", "overwrite"]), max_size=8))
def test_files_of_the_user_survive_any_sequence_of_commands(actions):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        user_files = []
        for action in actions:
            if action not in PATHS:
                with suppress(TaskError, OutputError):
                    run_command(folder, action, "ours")
            elif not (folder / action).exists():
                write(folder / action, "theirs")
                user_files.append(folder / action)
            assert all(path.read_text() == "theirs" for path in user_files)


def test_own_files_are_replaced_around_those_of_the_user(tmp_path):
    run_command(tmp_path, "new", "first")
    write(tmp_path / "model/net.py", "theirs")
    run_command(tmp_path, "resume", "second")
    assert set(visible_files(tmp_path).values()) == {b"second", b"theirs"}
    with output_folder(tmp_path, OUTPUTS, overwrite=True):
        remove_outputs(tmp_path, OUTPUTS)
    assert visible_files(tmp_path) == {"model/net.py": b"theirs"}


def test_name_of_a_deleted_result_can_become_the_users(tmp_path):
    run_command(tmp_path, "new", "ours")
    with output_folder(tmp_path, OUTPUTS, overwrite=True):
        remove_outputs(tmp_path, OUTPUTS)
    assert list(tmp_path.iterdir()) == []
    write(tmp_path / "result.json", "theirs")
    with pytest.raises(TaskError) as error:
        run_command(tmp_path, "overwrite", "ours")
    assert error.value.options == ()


def train(out, steps, **options):
    simulated = {"engine": "simulated", "cluster": "ethernet-1g", "evaluate": False}
    return gt.train("digits", workers=1, steps=steps, out=out, checkpoint_every=1, **simulated, **options)


@pytest.mark.parametrize("options", [{}, {"overwrite": True}, {"resume": True}])
@pytest.mark.parametrize("name", ["model/net.py", "checkpoints/best.pt", "checkpoints/step-00000001/rank-0.pt"])
def test_training_refuses_folders_of_the_user_without_advising_overwrite(tmp_path, name, options):
    write(tmp_path / name, "theirs")
    with pytest.raises(TaskError) as error:
        train(tmp_path, 1, **options)
    assert error.value.options == ()
    assert visible_files(tmp_path) == {name: b"theirs"}


@pytest.mark.extended
def test_training_keeps_what_the_user_adds_to_its_results(tmp_path):
    train(tmp_path, 1)
    first = tmp_path / "checkpoints/step-00000001"
    shutil.copytree(first, tmp_path / "checkpoints/best")
    shutil.copytree(first, tmp_path / "checkpoints/kept" / first.name)
    before = set(visible_files(tmp_path))
    write(first / "converted.pt", "theirs")
    write(tmp_path / "model/card.md", "theirs")
    added = set(visible_files(tmp_path)) - before
    added |= {name for name in before if name.startswith(("checkpoints/best", "checkpoints/kept"))}

    assert train(tmp_path, 5, resume=True).resumed_from == 1
    assert list(visible_files(first)) == ["converted.pt"]
    assert added <= set(visible_files(tmp_path))

    train(tmp_path, 1, overwrite=True)
    assert added <= set(visible_files(tmp_path))
    assert not (tmp_path / "checkpoints/step-00000005").exists()
    assert train(tmp_path, 2, resume=True).resumed_from == 1


def test_checkpoint_that_was_copied_into_a_new_folder_resumes(tmp_path):
    train(tmp_path / "old", 1)
    shutil.copytree(tmp_path / "old/checkpoints/step-00000001", tmp_path / "new/checkpoints/step-00000001")
    assert train(tmp_path / "new", 2, resume=True).resumed_from == 1


@pytest.mark.parametrize("name", ["report.html", "runs.csv"])
def test_reports_and_exports_replace_only_their_own_files(tmp_path, name):
    def write_output():
        if name == "report.html":
            gt.write_report(tmp_path, overwrite=True)
        else:
            gt.export(tmp_path, f"csv:{tmp_path}", overwrite=True)

    train(tmp_path / "run", 1)
    write(tmp_path / name, "theirs")
    with pytest.raises(TaskError):
        write_output()
    assert (tmp_path / name).read_text() == "theirs"
    (tmp_path / name).unlink()
    write_output()
    write_output()
    assert (tmp_path / name).exists()


def test_report_never_replaces_a_file_of_another_kind_and_does_not_outlive_its_run(tmp_path):
    train(tmp_path, 1)
    write(tmp_path / "code.py", "theirs")
    with pytest.raises(TaskError):
        gt.write_report(tmp_path, out=tmp_path / "code.py", overwrite=True)
    assert (tmp_path / "code.py").read_text() == "theirs"
    page = gt.write_report(tmp_path)
    train(tmp_path, 2, resume=True)
    assert not page.exists()
