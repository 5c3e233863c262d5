"""The transfer of a job's files, without a network."""

import asyncio
import json
import os
import random
import shutil

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from geartrain.common.errors import RunError
from geartrain.pool import files as files_module
from geartrain.pool.files import FileCache, FileSource
from geartrain.pool.job_folder import JobFolder
from geartrain.pool.messages import CHUNK_BYTES, ChunkRequest, Manifest

HOSTILE_NAMES = ["../x", "a/../../x", "/etc/x", "//x", "", ".", "..", "a/", "a//b", "a/./b", "a\0", "..\\x", "a\x1b[2J"]


def parse_manifest(name, sha256="0" * 64):
    return Manifest.model_validate_json(json.dumps({"command": ["x"], "files": {name: {"sha256": sha256, "size": 0}}}))


def offer(folder, known=None):
    source = FileSource()
    paths = {path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()}
    return source, Manifest(command=("x",), files=source.add_files(paths, known or {}))


def transfer(source, manifest, root, loss=0.0):
    """Fetch and unpack into `root`/job, and return the hashes that were asked for."""
    requested = set()
    generator = random.Random(0)

    async def send(payload):
        request = ChunkRequest.model_validate_json(payload)
        requested.add(request.sha256)
        if generator.random() >= loss:
            asyncio.get_running_loop().call_later(generator.random() / 100, cache.handle_answer, source.answer(request))

    (root / "cache").mkdir(exist_ok=True)
    shutil.rmtree(root / "job", ignore_errors=True)
    cache = FileCache(root / "cache", send)
    fractions = []
    asyncio.run(cache.fetch(manifest.files, fractions.append))
    assert fractions == sorted(fractions) and all(0 <= fraction < 1 for fraction in fractions)
    folder = JobFolder(root / "start", manifest)
    folder.unpack(cache.copy, root / "kept")
    folder.working.rename(root / "job")
    return requested


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("[!.]*") if path.is_file()}


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "project"
    (folder / "data").mkdir(parents=True)
    for size in (0, 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 1):
        (folder / "data" / f"é {size}").write_bytes(os.urandom(size))
    (folder / "train.py").write_text("lr = 1")
    (folder / "copy.py").write_text("lr = 1")
    return folder


@pytest.mark.parametrize("snapshot_bytes", [0, 2**26])
def test_files_arrive_despite_lost_messages_and_only_changes_are_sent_again(
    project, tmp_path, monkeypatch, snapshot_bytes
):
    monkeypatch.setattr(files_module, "_RETRY_SECONDS", 0.02)
    monkeypatch.setattr(files_module, "_MAX_SNAPSHOT_BYTES", snapshot_bytes)
    (project / "train.py").chmod(0o755)
    source, manifest = offer(project)
    transfer(source, manifest, tmp_path, loss=0.4)
    assert contents(tmp_path / "job") == contents(project)
    assert [os.access(tmp_path / "job" / name, os.X_OK) for name in ("train.py", "copy.py")] == [True, False]

    (tmp_path / "job" / "data" / "é 1").write_text("changed by the script")
    (project / "train.py").write_text("lr = 2")
    (project / "copy.py").unlink()
    source, manifest = offer(project, source.hashes)
    assert transfer(source, manifest, tmp_path) == {manifest.files["train.py"].sha256}
    assert contents(tmp_path / "job") == contents(project)


def test_interrupted_download_continues_in_the_next_job(project, tmp_path):
    source, manifest = offer(project)
    large = {"large": max(manifest.files.values(), key=lambda content: content.size)}
    offsets = []
    (tmp_path / "cache").mkdir()

    async def fetch(lost_offset):
        async def send(payload):
            request = ChunkRequest.model_validate_json(payload)
            offsets.append(request.offset // CHUNK_BYTES)
            if offsets[-1] != lost_offset:
                cache.handle_answer(source.answer(request))

        cache = FileCache(tmp_path / "cache", send)
        task = asyncio.create_task(cache.fetch(large))
        while lost_offset is not None and len(offsets) < 4:
            await asyncio.sleep(0.01)
        if lost_offset is None:
            await task
        return cache.missing(large)

    assert asyncio.run(fetch(lost_offset=2)) == large
    assert asyncio.run(fetch(lost_offset=None)) == {}
    assert offsets == [0, 1, 2, 3, 2, 3]


def test_late_machine_gets_the_code_that_the_job_started_with(project, tmp_path):
    source, manifest = offer(project)
    (project / "train.py").write_text("lr = 2")
    transfer(source, manifest, tmp_path)
    assert (tmp_path / "job" / "train.py").read_text() == "lr = 1"


def test_changed_file_is_refused(project, tmp_path, monkeypatch):
    monkeypatch.setattr(files_module, "_MAX_SNAPSHOT_BYTES", 0)
    source, manifest = offer(project)
    (project / "data" / f"é {CHUNK_BYTES}").write_bytes(bytes(CHUNK_BYTES))
    with pytest.raises(RunError, match=f"é {CHUNK_BYTES}"):
        transfer(source, manifest, tmp_path)
    assert bytes(CHUNK_BYTES) not in contents(tmp_path / "cache").values()


def test_only_offered_files_are_served(project):
    assert offer(project)[0].answer(ChunkRequest(sha256="0" * 64, offset=0)) is None


@pytest.mark.parametrize("name", HOSTILE_NAMES)
def test_hostile_name_is_refused(name):
    with pytest.raises(ValidationError):
        parse_manifest(name)
    with pytest.raises(ValidationError):
        parse_manifest("plain", sha256=name)


@given(st.text("./\\a~ ", max_size=8))
def test_accepted_name_is_below_the_folder(name):
    try:
        parse_manifest(name)
    except ValidationError:
        return
    assert os.path.normpath(os.path.join("/job", name)) == f"/job/{name}"
