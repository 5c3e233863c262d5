"""What another rank can and cannot do in the run folder of rank 0."""

import errno
import random
import shutil
import threading
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from geartrain.common.storage import list_files, write_file
from geartrain.runtime.launch import folder_server
from geartrain.runtime.launch.folder_server import PIECE_BYTES
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.runtime.launch.remote_folder import share_folder

OPEN = "checkpoints/step-00000002"
COMPLETE = "checkpoints/step-00000001"


@pytest.fixture
def folders(tmp_path):
    """Yield the folder of rank 0, and the path under which rank 1 reaches it."""
    local = tmp_path / "run"
    (local / OPEN).mkdir(parents=True)
    write_file(local / COMPLETE / "checkpoint.json", b"{}")
    store = dist.HashStore()
    first, second = LaunchedJob(store=store), LaunchedJob(store=store)
    first.size = second.size = 2
    second.rank = 1

    def serve():
        with share_folder(first, local, [1]):
            first.on_rank_zero(lambda: local / OPEN)

    server = threading.Thread(target=serve)
    server.start()
    with share_folder(second, None, [1]) as remote:
        assert second.on_rank_zero(lambda: None) == remote / OPEN
        yield local, remote
    server.join()


@pytest.mark.parametrize("size", [0, 5, PIECE_BYTES, 2 * PIECE_BYTES + 1])
def test_own_files_arrive_and_can_be_read_in_parts(folders, size):
    local, remote = folders
    data = random.Random(size).randbytes(size)
    name = f"{OPEN}/__1_0.distcp"
    write_file(remote / name, b"an earlier attempt")
    write_file(remote / name, [data[:3], data[3:]])
    assert (local / name).read_bytes() == (remote / name).read_bytes() == data
    with (remote / name).open("rb") as file:
        file.seek(size // 2)
        assert file.read(2) == data[size // 2 :][:2]
    assert list_files(remote / OPEN) == [remote / name]


@pytest.mark.parametrize(
    "name",
    [
        f"{OPEN}/__0_0.distcp",
        f"{OPEN}/rank-002/state.json",
        f"{OPEN}/rank-001/other.py",
        f"{OPEN}/checkpoint.json",
        f"{OPEN}/.metadata",
        f"{COMPLETE}/__1_0.distcp",
        "checkpoints/log/00000001-001.json",
        "checkpoints/step-00000003/__1_0.distcp",
        f"../{OPEN}/__1_0.distcp",
        "run.toml",
    ],
)
def test_no_other_file_can_be_written(folders, name):
    local, remote = folders
    (local.parent / OPEN).mkdir(parents=True)
    before = list_files(local.parent)
    with pytest.raises(PermissionError):
        write_file(remote / name, b"x")
    assert list_files(local.parent) == before


def test_only_checkpoints_can_be_read_and_links_are_not_followed(folders):
    local, remote = folders
    for name in ("notes.txt", "checkpoints/mine.pt"):
        write_file(local / name, b"private")
        assert not (remote / name).exists()
    assert {path.name for path in (remote / "checkpoints").iterdir()} == {"step-00000001", "step-00000002"}
    (local / OPEN / "__1_0.distcp").symlink_to(local / "notes.txt")
    with pytest.raises(PermissionError):
        (remote / OPEN / "__1_0.distcp").read_bytes()
    with pytest.raises(PermissionError):
        write_file(remote / OPEN / "__1_0.distcp", b"x")
    assert (local / "notes.txt").read_bytes() == b"private"


def test_sizes_are_limited(folders, monkeypatch):
    _, remote = folders
    monkeypatch.setattr(folder_server, "_MAX_INDEX_BYTES", 10)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=100))
    write_file(remote / OPEN / "rank-001/state.safetensors", bytes(50))
    for name, size, number in [("state.json", 11, errno.EFBIG), ("state.safetensors", 51, errno.ENOSPC)]:
        with pytest.raises(OSError) as raised:
            write_file(remote / OPEN / "rank-001" / name, bytes(size))
        assert raised.value.errno == number
