"""A process that knows a launch's port, but not its secret, can neither run code in it nor stall it."""

import json
import os
import pickle
import socket
import stat
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.engines.launch.authentication import (
    SECRET_ENV_VAR,
    SignedConnection,
    accept_rank_connections,
    connect,
    load_secret,
)
from geartrain.engines.launch.child_processes import ChildProcess, stop_processes
from geartrain.engines.launch.host_discovery import HostInfo, read_store_value
from geartrain.engines.launch.multinode.command import run_multinode_command
from geartrain.engines.real.engine import RealEngine
from geartrain.engines.real.shared_memory import create_shared_tensor
from geartrain.perf.cluster.files import load_cluster
from tests.engines.launch.launching import free_port

SECRET = b"0123456789abcdef"


class MakesFolder:
    """Creates a folder when it is unpickled."""

    def __init__(self, path):
        self.path = str(path)

    def __reduce__(self):
        return os.mkdir, (self.path,)


@pytest.fixture
def server():
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


def test_secret_file_is_created_once_and_must_be_private(tmp_path, monkeypatch):
    monkeypatch.delenv(SECRET_ENV_VAR)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(lambda _: load_secret(), range(8)))) == 1
    (path,) = (tmp_path / "geartrain").iterdir()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.chmod(0o640)
    with pytest.raises(ConfigurationError, match="other users"):
        load_secret()
    monkeypatch.setenv(SECRET_ENV_VAR, "")
    with pytest.raises(ConfigurationError, match="at least 16"):
        load_secret()


def test_wrong_secret_fails_on_both_sides_with_advice(server):
    with ThreadPoolExecutor() as pool, socket.create_connection(server.getsockname()):
        accepted = pool.submit(accept_rank_connections, server, SECRET, range(1, 2), 0.5)
        with pytest.raises(ConfigurationError, match=SECRET_ENV_VAR):
            connect(server.getsockname(), b"another secret", 1, 2)
        with pytest.raises(ConfigurationError, match=r"process 1 .*authenticate"):
            accepted.result()


def test_client_rejects_a_server_without_the_secret(server):
    with ThreadPoolExecutor() as pool:
        connected = pool.submit(connect, server.getsockname(), SECRET, 1, 10)
        with server.accept()[0] as sock:
            sock.sendall(bytes(32))
            sock.sendall(sock.recv(72, socket.MSG_WAITALL)[-32:])  # Reflect the client's own proof.
            with pytest.raises(ConfigurationError, match="wrong secret"):
                connected.result()


@pytest.mark.parametrize("change", [(b"", b""), (b"hello", b"hullo")], ids=["replayed", "altered"])
def test_relay_cannot_alter_or_replay_messages(change):
    near, far = socket.socketpair()
    with near, far:
        sender = SignedConnection(near, b"a", b"b")
        receiver = SignedConnection(far, b"b", b"a")
        sender.send("hello")
        frame = far.recv(1000)
        near.sendall(frame.replace(*change) * 2)
        if not change[0]:
            assert receiver.recv() == "hello"
        with pytest.raises(ConnectionError, match="signature"):
            receiver.recv()


def launched_process(rank, port, folder):
    os.environ.update(RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    os.environ[SECRET_ENV_VAR] = SECRET.decode()
    from geartrain.engines.launch.multinode import command

    def connect_after_strangers(address, *args):
        store = dist.TCPStore("127.0.0.1", port)
        published = store.get("geartrain/command/0")
        assert SECRET not in published
        with pytest.raises(ConfigurationError):
            connect(address, json.loads(published)[1].encode(), 1, 30)
        strangers = [socket.create_connection(address) for _ in range(100)]
        strangers[-1].sendall(pickle.dumps(MakesFolder(folder / "ran")))
        strangers[-2].sendall(b"x")
        return connect(address, *args)

    command.connect = connect_after_strangers
    assert run_multinode_command(lambda: "result") == "result"


@pytest.mark.multi
def test_strangers_can_neither_join_nor_stall_a_launch(tmp_path):
    port = free_port()
    children = [ChildProcess("fork", partial(launched_process, rank, port, tmp_path)) for rank in range(2)]
    try:
        assert [child.wait(30) for child in children] == [0, 0]
    finally:
        stop_processes(children)
    assert not (tmp_path / "ran").exists()


@pytest.mark.multi
@pytest.mark.xdist_group("processes")
def test_ranks_do_not_unpickle_unsigned_objects(tmp_path):
    payload = list(pickle.dumps(MakesFolder(tmp_path / "ran")) + bytes(32))

    def main(ctx):
        gathered = [None, None]
        dist.all_gather_object(gathered, {"rank": ctx.rank})
        assert gathered == [{"rank": 0}, {"rank": 1}]
        if ctx.rank == 0:
            dist.recv_object_list([None], 1)
        else:
            dist.send(torch.tensor([len(payload)]), 0)
            dist.send(torch.tensor(payload, dtype=torch.uint8), 0)

    with pytest.raises(RunError, match="no valid signature"):
        RealEngine("cpu").run(main, load_cluster("local"), workers=2)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("value", [pickle.dumps(print), b"[]", b'{"machine": 1}'])
def test_invalid_store_value_is_a_configuration_error(value):
    with pytest.raises(ConfigurationError, match="invalid value"):
        read_store_value({"key": value}, "key", HostInfo)


def test_store_cannot_redirect_shared_memory_to_another_file(tmp_path):
    (tmp_path / "notes").write_text("keep")
    store = dist.HashStore()
    store.set("file-0", str(tmp_path / "notes"))
    with pytest.raises(RunError):
        create_shared_tensor(store, 1, [0, 1], torch.zeros(8))
    assert (tmp_path / "notes").read_text() == "keep"
