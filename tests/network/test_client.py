"""The transport against a real NATS server."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from contextlib import ExitStack, closing
from dataclasses import replace

import psutil
import pytest

from benchmarks.common import wan as wan_module
from benchmarks.common.wan import ROUTER, ROUTER_ADDRESS, Wan
from geartrain.network.client import MAX_HEARTBEAT_BYTES, Client
from geartrain.network.connection import InviteRejectedError, connect, subject
from geartrain.pool.server import serve
from tests.job_server import require_nats_server, start_server

pytestmark = pytest.mark.extended

PATIENCE = 60


@pytest.fixture
def stack():
    require_nats_server()
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def server(stack, tmp_path):
    return stack.enter_context(start_server(tmp_path))


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def join(stack, invite, addresses="ab", role="main"):
    clients = [stack.enter_context(closing(Client(invite, address, role))) for address in addresses]
    for client in clients:
        wait_until(lambda client=client: client.check() or client.listening_seconds())
    return clients


def heard(client, sender="main"):
    return {address: heartbeat.payload for address, heartbeat in client.heartbeats(sender).items()}


def start_transfer(a, b, size=3_000_000, nodes=None):
    """Return a function that waits for the transfer and checks it."""
    name = uuid.uuid4().hex
    data = os.urandom(size)
    received = b.channel(name, ["a", "b"], nodes).receive(0, 0, size)
    a.channel(name, ["a", "b"], nodes).send(1, 0, data)
    return lambda: bytes(received.result(PATIENCE)) == data


def on_raw_connection(invite, function):
    async def run():
        connection = await connect(invite, name="test")
        try:
            return await function(connection)
        finally:
            await connection.close()

    return asyncio.run(run())


def test_a_node_hears_only_the_main_node_which_hears_all(stack, server):
    (main,) = join(stack, server.invite, "m")
    nodes = join(stack, server.invite, "ab", role="node")
    for client, payload in zip([main, *nodes], [b"record", b"first", b"second"], strict=True):
        client.set_heartbeat(lambda payload=payload: payload)
    wait_until(lambda: heard(main, "node") == {"a": b"first", "b": b"second"})
    wait_until(lambda: heard(nodes[0]) == {"m": b"record"})
    assert heard(nodes[0], "node") == heard(main) == {}


def test_a_wrong_token_is_refused(stack, server):
    with pytest.raises(InviteRejectedError):
        join(stack, replace(server.invite, token="wrong"), "a")


def test_oversized_heartbeats_are_dropped(stack, server):
    (client,) = join(stack, server.invite, "a")

    async def publish(connection):
        await connection.publish(subject(server.invite.user, "main", "large"), bytes(MAX_HEARTBEAT_BYTES + 1))
        await connection.publish(subject(server.invite.user, "main", "small"), b"valid")

    on_raw_connection(server.invite, publish)
    assert wait_until(lambda: heard(client)) == {"small": b"valid"}


def test_a_restart_of_the_server_keeps_the_heartbeats_and_the_transfers(stack, server):
    a, b = join(stack, server.invite)
    has_arrived = start_transfer(a, b, 20_000_000)
    os.kill(server.pid, signal.SIGKILL)
    server.stop()
    wait_until(lambda: a.error and a.listening_seconds() == 0)
    a.set_heartbeat(lambda: b"meanwhile")
    assert start_transfer(a, b, nodes=[0, 0])(), "the workers of one node do not need the server"
    server.start()
    wait_until(lambda: heard(b) == {"a": b"meanwhile"})
    assert has_arrived()


def test_a_transfer_behind_nat_survives_an_address_change(stack, tmp_path):
    if not wan_module.is_available():
        pytest.skip("needs root, iproute2 and nftables")
    wan = stack.enter_context(Wan())
    wan.add("b", delay=0.02, loss=0.001, mbit=2, nat=True)
    server = stack.enter_context(wan.call(ROUTER, lambda: serve(f"{ROUTER_ADDRESS}:0", tmp_path)))
    (a,) = wan.call(ROUTER, lambda: join(stack, server.invite, "a"))
    (b,) = wan.call("b", lambda: join(stack, server.invite, "b"))
    has_arrived = start_transfer(a, b, 500_000)
    wan.change_address("b")
    a.set_heartbeat(lambda: b"meanwhile")
    assert has_arrived()
    wait_until(lambda: heard(b))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_disturb_its_parent(stack, server):
    a, b = join(stack, server.invite)
    pid = os.fork()
    if pid == 0:
        try:
            a.close()
            gc.collect()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    a.set_heartbeat(lambda: b"alive")
    wait_until(lambda: heard(b))
    assert start_transfer(a, b)()


def test_close_delivers_the_last_messages_and_leaves_nothing_running(stack, server):
    (b,) = join(stack, server.invite, "b")
    threads = set(threading.enumerate())
    children = set(psutil.Process().children())
    (a,) = join(stack, server.invite, "a")
    pending = a.channel("round", ["a", "b"]).receive(1, 0, 1)
    a.set_heartbeat(lambda: b"leaving")
    a.close()
    assert isinstance(pending.exception(0), RuntimeError)
    assert set(threading.enumerate()) <= threads
    assert set(psutil.Process().children()) <= children
    assert wait_until(lambda: heard(b)) == {"a": b"leaving"}


BLOCKED_WORKER = """
import ctypes, sys, time
from geartrain.network.client import Client
from geartrain.network.invite import Invite

client = Client(Invite.parse(input()), "a", "main")
client.set_heartbeat(lambda: b"alive")
while not client.listening_seconds():
    time.sleep(0.1)
print("torch" in sys.modules, flush=True)
ctypes.PyDLL(None).sleep(200)  # holds the GIL
"""


def test_heartbeats_continue_while_the_gil_is_held_and_stop_when_the_worker_is_frozen(stack, server):
    (b,) = join(stack, server.invite, "b")
    command = [sys.executable, "-c", BLOCKED_WORKER]
    worker = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(worker.kill)
    print(server.invite.encode(), file=worker.stdin, flush=True)
    assert worker.stdout.readline() == "False\n"
    blocked_since = time.monotonic()
    wait_until(lambda: time.monotonic() - wait_until(lambda: b.heartbeats("main"))["a"].age > blocked_since + 1)
    assert heard(b) == {"a": b"alive"}
    worker.send_signal(signal.SIGSTOP)
    wait_until(lambda: b.heartbeats("main")["a"].age > 2)
