"""Which files travel with a command."""

import os
import subprocess
import time

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.pool import secret_files
from geartrain.pool import selection as selection_module
from geartrain.pool.secret_files import SecretSearch
from geartrain.pool.selection import FileSelection
from geartrain.pool.users import create_credentials

needs_git = pytest.mark.extended  # `make test` has only the standard programs


@pytest.fixture
def project(tmp_path):
    create(tmp_path / "project", "train.py")
    return tmp_path / "project"


def create(folder, *names, text="text"):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def select(folder, *arguments, **options):
    selection = FileSelection(folder, ["train.py", *arguments], **options)
    selection.hold_back_secrets(SecretSearch({}))
    assert selection.held_back.keys().isdisjoint(selection.files)
    return set(selection.files) - {"train.py"}


@pytest.mark.parametrize("is_repository", [pytest.param(True, marks=needs_git), False])
def test_ignored_files_are_sent_only_if_named(project, is_repository):
    create(project, "lib/model.py", "lib/debug.log", "data/a.txt", "data/b.txt", "book.log")
    create(project, ".gitignore", text="data/\n*.log\n")
    if is_repository:
        subprocess.run(["git", "init", "--quiet", project], check=True)
    assert select(project) == {"lib/model.py"}
    assert select(project, "--data", "data") == {"lib/model.py", "data/a.txt", "data/b.txt"}
    assert select(project, "--task=lm:data=data/a.txt,extra=book.log") == {"lib/model.py", "data/a.txt", "book.log"}
    assert select(project, "data", exclude=["b.*", "lib/"], include=["book.log"]) == {"data/a.txt", "book.log"}


@needs_git
def test_tracked_files_are_sent_unless_they_are_secrets(project):
    create(project, ".config/model.yaml", "small.ckpt", ".env")
    subprocess.run(["git", "init", "--quiet", project], check=True)
    subprocess.run(["git", "add", "--force", "."], cwd=project, check=True)
    assert select(project) == {".config/model.yaml", "small.ckpt"}


def test_secrets_are_sent_only_if_included_by_name(project):
    invite = gt.Invite("vm:1", "f" * 24, "laptop", "t" * 24).encode()
    create(project, ".env", "config/prod.env", "config/api.key", ".ssh/config", "config/secrets.yaml")
    create(project, "config/notes.txt", text=f"geartrain join {invite}")
    create(project, "config/deploy", text=create_credentials().private_key)
    create(project, "config/hub.txt", text="hf_" + "a" * 34)
    create(project, "config/secret_sharing.py", "config/tokenizer.json")
    harmless = {"config/secret_sharing.py", "config/tokenizer.json"}
    assert select(project) == harmless
    assert select(project, ".env", "config", "config/deploy", include=["."]) == harmless
    assert select(project, include=[".env", "config/deploy"]) == {*harmless, ".env", "config/deploy"}


def test_words_in_a_title_are_no_secret(project):
    harmless = {"the_secret_garden.txt", "secret_garden.txt", "chamber_of_secrets.txt", "secretary.csv", "tokens.txt"}
    create(project, *harmless, "my_secrets.txt", "aws-credentials.csv", "client_secret_12.json", "secrets/db.txt")
    assert select(project) == harmless


def test_a_large_file_is_searched_to_its_end_but_only_once(project, monkeypatch):
    create(project, "book.txt", text="word " * 500_000)
    first = SecretSearch({})
    assert first.search(project / "book.txt") is None
    with monkeypatch.context() as patch:
        patch.delattr(secret_files, "search_file")
        assert SecretSearch(first.clean).search(project / "book.txt") is None
    create(project, "book.txt", text="word " * 500_000 + "hf_" + "a" * 34)
    assert SecretSearch(first.clean).search(project / "book.txt") == "a Hugging Face token"


@pytest.mark.parametrize("rules", ["out/\nmine/\n*.pt", "out/*\nmine/*\n*.pt"])
def test_ignored_outputs_stay_although_an_argument_names_them(project, rules):
    create(project, "out/weights.bin", "mine/samples.txt", "last.pt")
    create(project, ".gitignore", text=rules)
    for arguments in ("--output_dir mine", "--save-to=mine", "trainer.log_dir=mine", "out", "-o last.pt"):
        assert select(project, *arguments.split()) == set(), arguments
    for arguments in ("--data mine", "--model out", "--checkpoint last.pt", "--out=x mine"):
        assert len(select(project, *arguments.split())) == 1, arguments


def test_a_hidden_file_is_sent_if_it_is_empty(project):
    create(project, ".project-root", "src/.here", ".cache/empty", text="")
    create(project, ".history")
    assert select(project) == {".project-root", "src/.here"}


def test_environments_and_outputs_stay(project):
    create(project, "env/pyvenv.cfg", "env/lib/x.py", "__pycache__/x.pyc", "lightning_logs/version_0/metrics.csv")
    create(project, "out/checkpoint-5/trainer_state.json", "out/checkpoint-5/model.safetensors", ".geartrain/train/x")
    assert select(project, "--output_dir", "out") == set()
    assert FileSelection(project, ["--model", "out"]).unsent == {"out"}
    assert len(select(project, include=["out"])) == 2


def test_files_that_a_run_has_created_stay_until_they_are_edited_or_named(project):
    create(project, "model.pt")
    before = FileSelection(project, []).listing()
    create(project, "model.pt", text="x" * 2**21)
    os.utime(project / "model.pt", (time.time() + 1,) * 2)  # the clock of file systems is coarse
    create(project, "results/weights.bin", "table.csv", "written_meanwhile.py")
    outputs = FileSelection(project, []).outputs_since(before)
    assert select(project, "--out", "results", outputs=outputs) == {"written_meanwhile.py"}
    os.utime(project / "table.csv", (0, 0))
    assert len(select(project, "results/weights.bin", outputs=outputs)) == 3


def test_a_file_that_arrives_after_a_killed_run_is_not_its_output(project):
    before = FileSelection(project, []).listing()
    create(project, "model.pt")
    end = (project / "model.pt").stat().st_ctime_ns
    create(project, "unpacked.csv")
    while (project / "unpacked.csv").stat().st_ctime_ns <= end:
        os.utime(project / "unpacked.csv", (0, 0))
    assert FileSelection(project, []).outputs_since(before, end).keys() == {"model.pt"}


def test_paths_in_arguments_are_valid_on_other_machines(project, tmp_path):
    create(tmp_path, "book.txt", "corpus/a.txt", "private/diary.txt")
    (project / "link").symlink_to(tmp_path / "private" / "diary.txt")
    kept = ["--cache", str(tmp_path / "private"), "https://example.org/a,b", "", "1e-3", "x" * 5000]
    arguments = [f"--book={tmp_path}/book.txt", "../corpus/a.txt", str(project / "train.py"), f"{project}/out", *kept]
    selection = FileSelection(project, arguments, include=["../corpus"])
    book, text, script, out, *others = selection.arguments
    assert selection.files == {
        book.removeprefix("--book="): tmp_path / "book.txt",
        text: tmp_path / "corpus" / "a.txt",
        "train.py": project / "train.py",
    }
    assert (book, text, script, out, others) == ("--book=../book.txt", "../corpus/a.txt", "train.py", "out", kept)


def test_large_folder_is_refused_with_its_largest_files(project, monkeypatch):
    monkeypatch.setattr(selection_module, "MAX_BYTES", 100)
    create(project, "data/large.bin", text="x" * 100)
    with pytest.raises(ConfigurationError, match=r"(?s)large\.bin.*train\.py.*--exclude.*--include"):
        FileSelection(project, []).check_size()
    FileSelection(project, [], include=["data"]).check_size()
    FileSelection(project, [], exclude=["data"]).check_size()


@pytest.mark.parametrize(
    "target", [".env", ".private/notes.txt", "ignored.txt", "scratch/notes.txt", "credentials.json"]
)
def test_a_link_does_not_send_what_is_held_back(project, target):
    create(project, target, "shared.txt")
    create(project, ".gitignore", text="ignored.txt\nscratch/\n")
    (project / "link.txt").symlink_to(target)
    (project / "other-link.txt").symlink_to("shared.txt")
    selection = FileSelection(project, [])
    assert set(selection.files) == {"train.py", "shared.txt", "other-link.txt"}
    assert "link.txt" in selection.held_back
