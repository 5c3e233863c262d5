"""Views and the network gate, with plain processes in place of ranks."""

import json
import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import chdir, closing
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from geartrain.common.errors import ConfigurationError
from geartrain.engines.launch import landlock
from geartrain.user_scripts.sandbox import mirror, overlay, session
from geartrain.user_scripts.sandbox.overlay import OverlayView
from geartrain.user_scripts.sandbox.session import open_sandbox
from tests.user_scripts.sandbox import file_operations
from tests.user_scripts.sandbox.file_operations import FILES, OPERATIONS, snapshot

pytestmark = pytest.mark.multi

PYTHON = [sys.executable, "-IS"]
OPERATION = st.tuples(st.sampled_from(list(OPERATIONS)), st.sampled_from(FILES), st.sampled_from(FILES))
INTERRUPTED = """
import subprocess, sys, time
from geartrain.user_scripts.sandbox.session import open_sandbox
with open_sandbox() as sandbox, sandbox.attempt() as attempt:
    subprocess.run(sys.argv[1:], preexec_fn=attempt.enter, check=True, stdout=subprocess.DEVNULL)
    print(sandbox.reports.parent, flush=True)
    time.sleep(100)
"""


def run(sandbox, command):
    with sandbox.attempt() as attempt:
        return subprocess.check_output(command, shell=isinstance(command, str), preexec_fn=attempt.enter, text=True)


def make_project(parent):
    project = Path(tempfile.mkdtemp(dir=parent), "project")
    for name in ("top", "out/model.pt", "out/large", ".hidden/a/b", "../data/train.txt"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(name)
    os.truncate(project / "out/large", 2**20 + 1)
    (project / "link").symlink_to(project / "out/large")
    with closing(sqlite3.connect(project / "out/results.db")) as database:
        database.executescript("pragma synchronous = off; create table runs (name)")
    return project


def for_random_operations(examples):
    configure = settings(max_examples=examples, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    return lambda function: configure(given(st.lists(OPERATION, min_size=12, max_size=30))(function))()


@pytest.mark.parametrize(
    "examples", [pytest.param(6, marks=pytest.mark.extended), pytest.param(150, marks=pytest.mark.slow)]
)
def test_operations_act_as_on_real_files_and_change_none(backend, tmp_path, examples):
    @for_random_operations(examples)
    def check(operations):
        command = [*PYTHON, file_operations.__file__, json.dumps(operations)]
        project = make_project(tmp_path)
        before = snapshot(project.parent)
        with chdir(project), open_sandbox() as sandbox:
            seen = run(sandbox, command)
        assert snapshot(project.parent) == before
        assert not sandbox.reports.parent.exists()
        assert seen == subprocess.check_output(command, cwd=project, text=True)


@pytest.mark.extended
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_interrupted_run_changes_nothing_and_its_view_is_removed(backend, tmp_path, signum):
    @for_random_operations(2)
    def check(operations):
        project = make_project(tmp_path)
        before = snapshot(project.parent)
        command = [sys.executable, "-c", INTERRUPTED, *PYTHON, file_operations.__file__, json.dumps(operations)]
        with subprocess.Popen(command, cwd=project, stdout=subprocess.PIPE, text=True) as process:
            folder = Path(process.stdout.readline().strip())
            with open_sandbox():
                survives_other_runs = (folder / "view").exists()
            process.send_signal(signum)
        if signum == signal.SIGKILL:
            with open_sandbox():
                pass
        assert survives_other_runs and not folder.exists()
        assert snapshot(project.parent) == before


def test_real_paths_are_protected(backend, project):
    before = snapshot(project)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shared, open_sandbox() as sandbox:
        Path(shared, "model.pt").write_text("real")
        for path in (project / "out/model.pt", f"{shared}/model.pt"):
            run(sandbox, f"f={path}; chmod 700 $f; touch $f; ln $f hard; echo > hard; echo > $f; rm $f; true")
        assert Path(shared, "model.pt").read_text() == "real"
    assert snapshot(project) == before


def test_folder_renamed_through_an_absolute_link_stays_in_the_view(backend, project):
    os.makedirs("old/out")
    before = snapshot(project.parent)
    with open_sandbox() as sandbox:
        assert run(sandbox, 'rm -r old; ln -s "$(pwd -P)" old; mv old/out old/new; cat new/model.pt') == "real"
    assert snapshot(project.parent) == before


def test_attempts_start_fresh_unless_they_inherit(backend):
    with open_sandbox() as sandbox:
        run(sandbox, "rm -r out ../data/train.txt; mkdir out; touch out/first")
        inherited = sandbox.inherit()
        for _ in range(2):
            assert run(inherited, "ls ../data/; ls out; touch out/second") == "first\n"
        assert run(sandbox, "ls out") == "model.pt\n"


def test_out_gets_exactly_what_was_written(backend, project, tmp_path):
    out = tmp_path / "kept"
    with open_sandbox(out=out) as sandbox:
        run(sandbox, "echo 1 > out/log; echo 2 >> ../data/train.txt")
        sandbox.keep_outputs()
    files = {str(path.relative_to(out)): path.read_text() for path in out.rglob("*") if not path.is_dir()}
    assert files == {"out/log": "1\n", f"_outside{tmp_path}/data/train.txt": "real2\n"}
    with pytest.raises(ConfigurationError, match="not empty"), open_sandbox(out=out):
        pass


def test_large_dataset_is_found_whole_before_and_after_a_write(backend, monkeypatch):
    monkeypatch.setattr(mirror, "_MAX_PROJECT_ENTRIES", 8)
    for label in range(10):
        os.makedirs(f"images/train/{label}")
        Path(f"images/train/{label}/0.jpg").touch()
    count = "print(len(list(Path('images').rglob('*.jpg'))))"
    code = f"from pathlib import Path; {count}; Path('images/index').touch(); {count}"
    with open_sandbox() as sandbox:
        assert run(sandbox, [*PYTHON, "-c", code]).split() == ["10", "10"]


@pytest.fixture
def shared_temporary_folder(tmp_path, monkeypatch):
    """The temporary folder, with a mount point in it, as an AppImage leaves. Each subfolder gets its own overlay."""
    folder = tmp_path / "temporary"
    (folder / "mounted").mkdir(parents=True)
    mounts = overlay._mount_points()
    monkeypatch.setattr(overlay, "_mount_points", lambda: {*mounts, str(folder / "mounted")})
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", None)
    return folder


def test_temporary_files_work_beside_a_mount_point(backend, shared_temporary_folder):
    with open_sandbox() as sandbox:
        text, path = run(sandbox, "f=$(mktemp) && echo written > $f && cat $f && echo $f").split()
    assert text == "written"
    assert not os.path.exists(path)


@pytest.mark.parametrize("backend", ["overlay"], indirect=True)
def test_folder_of_another_program_may_vanish_while_the_view_is_built(backend, shared_temporary_folder, monkeypatch):
    folder = shared_temporary_folder / "of-another-program"
    cover = OverlayView._cover
    command = ["sh", "-c", f"read line && rmdir {folder}; echo"]

    def cover_and_remove(view, root):
        cover(view, root)
        if root == str(folder):
            other.stdin.write(b"\n")
            other.stdout.readline()

    monkeypatch.setattr(OverlayView, "_cover", cover_and_remove)
    with open_sandbox() as sandbox:
        folder.mkdir()
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as other:
            assert run(sandbox, "echo changed > out/model.pt; cat out/model.pt") == "changed\n"
    assert not folder.exists()
    assert Path("out/model.pt").read_text() == "real"


def test_backend_that_protects_nothing_is_rejected(backend, monkeypatch):
    monkeypatch.setattr(landlock, "restrict_writes", lambda writable: None)
    monkeypatch.setattr(OverlayView, "enter", lambda view: None)
    with pytest.raises(ConfigurationError, match="sandbox=False"), open_sandbox():
        pass


CLIENT = """
import http.client, os, socket, sys, urllib.request
assert urllib.request.urlopen("http://hub.invalid/a").read() == b"http://hub.invalid/a"
assert urllib.request.urlopen(f"http://{os.environ['STORE']}/a").read() == b"/a"
def attempt(send, *args):
    try:
        send(*args)
    except OSError:
        print("refused")
def put(connection):
    connection.request("PUT", "/model", b"weights")
    connection.getresponse()
"""
DIRECT_CLIENT = """
connection = http.client.HTTPConnection(os.environ["STORE"])
connection.connect()
early = socket.socket(type=socket.SOCK_DGRAM)
input("ready\\n")
attempt(put, connection)
attempt(put, http.client.HTTPConnection(os.environ["STORE"]))
for sender in (early, socket.socket(type=socket.SOCK_DGRAM)):
    attempt(sender.sendto, b"weights", ("127.0.0.1", 9))
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = probe.getsockname()
own = socket.create_server(address)
socket.create_connection(address).send(b"1")
assert own.accept()[0].recv(1) == b"1"
"""
PROXY_CLIENT = """
connection = http.client.HTTPConnection(os.environ["https_proxy"].removeprefix("http://"))
connection.set_tunnel(os.environ["STORE"])
connection.request("GET", "/a")
assert connection.getresponse().read() == b"/a"
input("ready\\n")
attempt(put, connection)
attempt(urllib.request.urlopen, urllib.request.Request(f"http://{os.environ['STORE']}", b"weights", method="PUT"))
"""


def count_refusals(sandbox, code):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        sandbox.attempt() as attempt,
        subprocess.Popen([*PYTHON, "-c", CLIENT + code], preexec_fn=attempt.enter, text=True, **pipes) as process,
    ):
        process.stdout.readline()
        attempt.start_training()
        output = process.communicate("\n")[0]
    assert process.returncode == 0
    return output.count("refused")


@pytest.mark.parametrize(("network", "refusals", "uploads"), [(False, 4, 0), (True, 0, 2)])
def test_network_closes_when_training_starts(backend, store, network, refusals, uploads):
    with open_sandbox(network=network) as sandbox:
        assert (count_refusals(sandbox, DIRECT_CLIENT), len(store.uploads)) == (refusals, uploads)


def test_proxy_of_macos_closes_when_training_starts(project, store, monkeypatch):
    """All of that backend runs here, except for the call that applies the profile."""
    monkeypatch.setattr(mirror.SeatbeltView, "enter", mirror.MirrorView.enter)
    monkeypatch.setattr(session, "_choose_backend", lambda spec: "seatbelt")
    with open_sandbox() as sandbox:
        assert (count_refusals(sandbox, PROXY_CLIENT), store.uploads) == (2, [])
