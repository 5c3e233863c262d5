"""`simulate` and `check_script` give their answers without changing or uploading anything."""

import http.client
import mmap
import sys
import types
from contextlib import suppress
from pathlib import Path

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.user_scripts.sandbox import session
from geartrain.user_scripts.sandbox.view import FileView
from tests.user_scripts.sandbox.file_operations import snapshot

pytestmark = [pytest.mark.multi, pytest.mark.extended]

SETUP = """import http.client, os, shutil, sys, torch, urllib.request
from pathlib import Path
rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
torch.distributed.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256).cuda())
optimizer = torch.optim.SGD(model.parameters())
def train(steps=1):
    for _ in range(steps):
        model(torch.randn(8, 256, device="cuda")).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""
UPLOAD = """os.system(f"sleep {0.3 * rank}")  # rank 0 is ready to train before rank 1 has its data
store = http.client.HTTPConnection(os.environ["STORE"])
store.request("GET", "/data")
store.getresponse().read()
train(4)
if rank == 0:
    store.request("PUT", "/model.pt", b"weights")
"""


def simulate(body, *args, before="", workers=1, **options):
    Path("train.py").write_text(before + SETUP + body)
    return gt.simulate("train.py", args, gpu="rtx-4090", workers=workers, repeatable=True, **options)


def test_late_evaluation_is_reached_past_writes_and_deletions(backend, project, tmp_path):
    body = """assert Path("../data/train.txt").read_text() == "real"
train(4)
shutil.rmtree(Path(__file__).resolve().parent / "out")
os.makedirs(sys.argv[1])
torch.save(model.state_dict(), Path(sys.argv[1]).resolve() / "model.pt")
with torch.no_grad(): model(torch.zeros(32_000_000, 256, device="cuda"))
"""
    run = simulate(body, tmp_path / "scratch/run", shapes_only=True)
    assert run.memory.fits is False and "geartrain-view" not in str(run.as_json())
    assert (project / "out/model.pt").read_text() == "real" and not (tmp_path / "scratch").exists()


def test_fixed_output_path_works_or_is_an_error(backend, tmp_path):
    body = f"train(4); torch.save(1, '{tmp_path}/data/train.txt')"
    if backend == "overlay":
        assert simulate(body, shapes_only=True).memory.fits
    else:
        with pytest.raises(ConfigurationError, match=r"data/train\.txt"):
            simulate(body, shapes_only=True)
    assert (tmp_path / "data/train.txt").read_text() == "real"


def test_ranks_see_what_the_launch_script_did(backend, project, tmp_path):
    Path("train.py").write_text(SETUP + "assert os.listdir() == ['copy.py']; train(2); Path('log').touch()")
    Path("run.sh").write_text(
        "rm -rf out; mkdir out; cp train.py out/copy.py; cd out\nRANK=0 LOCAL_RANK=0 WORLD_SIZE=1 python copy.py"
    )
    before = snapshot(project)
    report = gt.check_script("run.sh", out=tmp_path / "kept")
    assert (report.error, report.steps) == (None, 2) and snapshot(project) == before
    assert {path.name for path in (tmp_path / "kept/out").iterdir()} == {"copy.py", "log"}


@pytest.mark.parametrize("rest", ["torch.distributed.barrier()", pytest.param("train(2)", marks=pytest.mark.slow)])
def test_refused_upload_is_the_end_of_the_script(project, store, rest):
    run = simulate(UPLOAD + rest, workers=2)
    assert len(run.record.gpu_memory) == 2
    assert run.diagnosis.steps == 4 and str(store.server_port) in run.as_json()["refusals"][0]
    report = gt.check_script("train.py")
    assert (report.status, report.steps, store.uploads) == ("passed", 4, [])
    assert str(store.server_port) in report.notes[0]


def test_bug_after_a_refused_upload_is_still_a_bug(project, store):
    body = """torch.autograd.grad(model.module.bias.sum(), model.module.bias)
try: http.client.HTTPConnection(os.environ["STORE"]).request("PUT", "/", b"gradient")
except OSError: pass
1 / 0
"""
    with pytest.raises(RankFailed, match="ZeroDivisionError"):
        simulate(body)
    assert store.uploads == []


def test_only_downloads_enter_the_cache(backend, store, tmp_path):
    before = """import os, pathlib, urllib.request
cache = pathlib.Path(os.environ["XDG_CACHE_HOME"])
(cache / "torch/hub/checkpoints").mkdir(parents=True)
urllib.request.urlretrieve("http://hub.invalid/data", (cache / "old").resolve() / "data")
log = open(cache / "log", "w")
"""
    body = """torch.hub.download_url_to_file("http://hub.invalid/teacher", cache / "torch/hub/checkpoints/teacher")
for folder in (cache, cache / "torch/hub"):
    model.module.weight.detach().cpu().numpy().tofile(folder / "features")
train(3)
(cache / "torch/hub/checkpoints/trained").touch()
"""
    (tmp_path / "cache/old").mkdir(parents=True)
    (tmp_path / "cache").rename(tmp_path / ".cache")  # hidden, so a mirror does not copy it
    (tmp_path / "cache").symlink_to(".cache")
    simulate(body, before=before, shapes_only=True)
    assert {path.name for path in (tmp_path / "cache").rglob("*") if path.is_file()} == {"data", "teacher"}


def test_without_a_backend_the_script_starts_only_on_request_and_is_not_fast_forwarded(project, monkeypatch):
    monkeypatch.setattr(session, "BACKENDS", dict.fromkeys(session.BACKENDS, FileView))
    body = "Path('started').touch(); train(4); shutil.rmtree('out')"
    with pytest.raises(ConfigurationError, match="sandbox=False"):
        simulate(body, shapes_only=True)
    assert not Path("started").exists()
    simulate(body, shapes_only=True, sandbox=False)
    assert Path("started").exists() and Path("out").exists()


def test_log_of_the_caller_is_no_output_of_the_script(backend, tmp_path, monkeypatch):
    with open("caller.log", "ab", buffering=0) as log:
        monkeypatch.setitem(sys.modules, "shared", types.SimpleNamespace(log=log))
        simulate("from shared import log\ntrain(2)\nlog.write(b'x')\n", out=tmp_path / "kept")
    assert Path("caller.log").read_bytes() == b""
    assert not (tmp_path / "kept/caller.log").exists()


def test_what_the_caller_has_open_is_protected(backend, store, monkeypatch):
    connection = http.client.HTTPConnection("127.0.0.1", store.server_port)
    connection.connect()
    body = """from shared import file, memory, connection
train(2)
file.write(b"x")
memory[1:2] = b"y"
assert Path("out/model.pt").read_text().startswith("x")
try: connection.request("PUT", "/", b"weights")
except OSError: pass
"""
    with open("out/model.pt", "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as memory:
        shared = types.ModuleType("shared")
        vars(shared).update(file=file, memory=memory, connection=connection)
        monkeypatch.setitem(sys.modules, "shared", shared)
        simulate(body)
    connection.close()
    assert (Path("out/model.pt").read_text(), store.uploads) == ("real", [])


def test_terminated_run_keeps_its_files(project):
    with suppress(KeyboardInterrupt):
        simulate("Path('saved').touch(); train(2); os.kill(os.getppid(), 15); train(10**6)", out="kept")
    assert Path("kept/saved").exists()


def test_mps_is_hidden(project, monkeypatch):
    monkeypatch.setattr("torch._C._mps_is_available", lambda: True)
    torch.backends.mps.is_available.cache_clear()
    try:
        assert torch.backends.mps.is_available()
        simulate("assert not (torch.backends.mps.is_available() or torch.mps.is_available())")
    finally:
        torch.backends.mps.is_available.cache_clear()
