"""A script finds its inputs on another machine, or the user learns how to send them."""

import asyncio
import http.server
import os
import random
import re
import shlex
import shutil
import threading
from pathlib import Path

import pytest
from pydantic import ValidationError

from geartrain.pool.files import FileSource
from geartrain.pool.helper_node import HelperNode
from geartrain.pool.job_folder import JobFolder
from geartrain.pool.messages import ChunkRequest, FileContent, Manifest
from geartrain.pool.run_record import RunRequest
from geartrain.pool.seeds import JobSeeds
from geartrain.pool.shipment import Shipment
from tests.pool.test_selection import create

TOKEN = "hf_" + "madeUp" * 6
READ = "import os, sys; print(open(os.path.expanduser({!r})).read())"


class TwoMachines:
    """The main machine's files are in `main`, and are out of reach while the other machine runs the script."""

    def __init__(self, root, monkeypatch):
        self.main = root / "main"
        self.home = self.main / "alice"
        self.project = self.home / "my code" / "project"
        self.other = root / "other"
        self._monkeypatch = monkeypatch
        self.project.mkdir(parents=True)
        create(self.other, "bob/.cache/own.txt", "bob/datasets/own.txt", "bob/datasets/books/stale.txt", text="own")
        monkeypatch.chdir(self.project)
        monkeypatch.setenv("HOME", str(self.home))
        monkeypatch.setenv("GEARTRAIN_POOL", str(root / "pool"))

    def unpack(self, *arguments, include=()):
        command = ["train.py", *arguments]
        self.shipment = Shipment(RunRequest(command=command, include=list(include)), command)
        source = FileSource()
        manifest = Manifest.model_validate_json(self.shipment.create_manifest(source, JobSeeds()).encode())

        def copy(content, target):
            target.write_bytes(source.answer(ChunkRequest(sha256=content.sha256, offset=0)).partition(b"\n")[2])

        shutil.rmtree(self.other / "pool", ignore_errors=True)
        with self._monkeypatch.context() as patch:
            patch.setenv("HOME", str(self.other / "bob"))
            folder = JobFolder(self.other / "pool" / "job", manifest)
            folder.unpack(copy, self.other / "pool" / "cache")
        return folder

    def run(self, code, *arguments, include=()):
        """Return the script's output on the other machine, or its error with the main machine's advice."""
        (self.project / "train.py").write_text(code)
        node = HelperNode(self.unpack(*arguments, include=include), self.other / "pool" / "node.log")
        away = self.main.rename(self.main.with_name("away"))
        with self._monkeypatch.context() as patch:
            patch.setenv("HOME", str(self.other / "bob"))
            problem = asyncio.run(node.wait(node.start(1, invite_file=self.other / "invite")))
        away.rename(self.main)
        return node.log.read_text().strip() if problem is None else "; ".join([problem, *self.shipment.advise(problem)])


@pytest.fixture
def machines(tmp_path, monkeypatch):
    return TwoMachines(tmp_path.resolve(), monkeypatch)


def listing(folder):
    return {Path(parent, name) for parent, folders, files in os.walk(folder) for name in folders + files}


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize("path", ["../data/a b.txt", "~/datasets/books/a.txt", "../../../disk/a.txt", "out/model.pt"])
def test_the_advice_for_a_missing_file_makes_the_script_work(machines, path):
    create(machines.project, os.path.expanduser(path), text="content")
    create(machines.project, ".gitignore", text="out/")
    for code in (
        READ.format(path),
        READ.replace("open(", "open(os.path.abspath(").replace(").read", ")).read").format(path),
    ):
        options = re.findall(r"--include ([^`]+)`", machines.run(code))
        assert len(options) == 2
        for option in options:
            assert machines.run(code, include=shlex.split(option)) == "content"


@pytest.mark.multi
@pytest.mark.extended
def test_an_absolute_path_works_as_an_argument_and_is_otherwise_explained(machines):
    create(machines.home, "datasets/a.txt", text="content")
    folder = str(machines.home / "datasets")
    assert machines.run("import sys; print(open(sys.argv[1] + '/a.txt').read())", folder, include=[folder]) == "content"
    message = machines.run(READ.format(f"{folder}/a.txt"), include=[folder])
    assert "nothing outside the pool's folder" in message and message.endswith("write it as ~/datasets/a.txt")
    assert machines.run(READ.format(f"{folder}/a.txt")).endswith("--include ~/datasets/a.txt`")


def test_the_other_home_keeps_its_own_files_and_gets_none(machines):
    create(machines.home, "datasets/books/a.txt", "datasets/books/credentials.json", "datasets/books/.hidden")
    create(machines.home, "datasets/books/notes.txt", text=TOKEN)
    before = listing(machines.other / "bob")
    home = Path(machines.unpack(include=["~/datasets/books"]).variables()["HOME"])
    assert os.listdir(home / "datasets" / "books") == ["a.txt"]
    assert (home / ".cache" / "own.txt").exists() and (home / "datasets" / "own.txt").exists()
    assert listing(machines.other / "bob") == before
    assert "HOME" not in machines.unpack().variables()

    shutil.rmtree(machines.other / "bob")
    home = Path(machines.unpack(include=["~/datasets/books"]).variables()["HOME"])
    assert (home / ".cache").resolve() == machines.other / "pool" / "cache"


@pytest.mark.parametrize("seed", range(8))
def test_every_included_file_is_found_by_its_relative_path_and_below_home(machines, seed):
    generator = random.Random(seed)
    places = [machines.project, *machines.project.parents[:3]]
    files = [generator.choice(places).joinpath(*generator.choices("ab", k=2), f"{n}.txt") for n in range(6)]
    for file in files:
        create(file.parent, file.name, text=str(file))
    included = [generator.choice([file, *file.parents[:3]]) for file in files]
    folder = machines.unpack(include=[generator.choice([str, os.path.relpath])(path) for path in included])
    variables = folder.variables()
    for file in files:
        assert (folder.working / os.path.relpath(file)).read_text() == str(file)
        if file.is_relative_to(machines.home):
            assert (variables["HOME"] / file.relative_to(machines.home)).read_text() == str(file)
    assert len(folder.manifest.files) == len(files)


@pytest.mark.parametrize(
    "fields",
    [
        {"files": {"../../x": FileContent(sha256="0" * 64, size=0)}},
        {"files": {"../a/../x": FileContent(sha256="0" * 64, size=0)}},
        {"working_folder": ("..",)},
        {"home": ("/etc",)},
        {"home_paths": ("../x",)},
    ],
)
def test_a_manifest_cannot_lead_out_of_the_jobs_folder(fields):
    with pytest.raises(ValidationError):
        Manifest(**{"command": ("x",), "files": {}, "working_folder": ("project",), **fields})


@pytest.mark.parametrize("path", ["~/.ssh/config", "../secrets.yaml", "../notes.txt", "~", "..", "../absent"])
def test_an_error_makes_no_secret_travel(machines, path):
    create(machines.project, "../../.ssh/config", "../secrets.yaml")
    create(machines.project, "../notes.txt", text=TOKEN)
    files = machines.unpack().manifest.files
    advice = machines.shipment.advise(f"FileNotFoundError: [Errno 2] No such file or directory: '{path}'")
    assert set(re.findall(r"--include ([^`]+)`", " ".join(advice))) <= {"PATH"}
    assert machines.shipment.create_manifest(FileSource(), JobSeeds()).files == files == {}


@pytest.mark.parametrize(
    "error",
    [
        "OSError: out/final is not a local folder and is not a valid model identifier listed on 'https://hub/models'",
        "OSError: Repo id must be in the form 'repo_name' or 'namespace/repo_name': './out/final'. Use `repo_type`",
        "OSError: We couldn't connect to 'https://hub' to load the files, and couldn't find them in the cached files.",
    ],
)
def test_an_earlier_runs_model_is_named(machines, error):
    create(machines.project, "out/final/config.json", "out/final/training_args.bin")
    create(machines.project, "train.py", text='AutoModel.from_pretrained("out/final").save_pretrained("out")')
    machines.unpack()
    assert machines.shipment.advise(error) == [
        "out/final was not sent; to send it, use `geartrain run --include out/final`"
    ]


class GatedHub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.tokens.append(self.headers.get("Authorization"))
        self.send_response(401)
        self.send_header("X-Error-Code", "GatedRepo")
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_HEAD = do_GET


@pytest.mark.multi
@pytest.mark.extended
def test_a_gated_model_says_how_to_give_the_machine_access(machines, monkeypatch):
    create(machines.home, ".cache/huggingface/token", text=TOKEN)
    for name in ("HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE", "HF_HOME", "HF_TOKEN", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    with http.server.HTTPServer(("127.0.0.1", 0), GatedHub) as hub:
        hub.tokens = []
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        code = "from transformers.utils import cached_file; cached_file('lab/model', 'config.json')"
        message = machines.run(code, include=["~/.cache/huggingface"])
        hub.shutdown()
    assert "gated repo" in message and "`hf auth login` there" in message
    assert set(hub.tokens) == {None}


@pytest.mark.parametrize(
    ("program", "advice"),
    [
        ("/env/bin/python3", "install it on that machine, for /env/bin/python3"),
        ("uv", "add it to the environment that uv uses on that machine"),
    ],
)
def test_advice_for_a_missing_package_names_the_environment_of_the_command(tmp_path, program, advice):
    error = "ModuleNotFoundError: No module named 'trl'"
    node = HelperNode(JobFolder(tmp_path, Manifest(command=(program,), files={})), tmp_path / "node.log")
    node.log.write_text(error)
    assert node.describe_failure(1) == f"No module named 'trl'\n  {advice}"
