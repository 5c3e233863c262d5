"""The transport against real NATS servers."""

import asyncio
import gc
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import psutil
import pytest

from benchmarks.common import wan as wan_module
from benchmarks.common.nats_cluster import NatsCluster
from benchmarks.common.wan import ROUTER, ROUTER_ADDRESS, Wan
from geartrain.elastic.client import MAX_MESSAGE_BYTES, Client
from geartrain.elastic.connection import job_subject
from geartrain.elastic.invite import InviteRejectedError, connect
from tests.job_server import require_nats_server

pytestmark = pytest.mark.extended

PATIENCE = 60


@pytest.fixture
def stack():
    require_nats_server()
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def server(stack, tmp_path):
    return stack.enter_context(NatsCluster(tmp_path, 1))


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def join(stack, invite, addresses="ab"):
    clients = [stack.enter_context(closing(Client(invite, address))) for address in addresses]
    for client in clients:
        wait_until(client.read)
    return clients


def wait_for_value(client, value):
    wait_until(lambda: (entry := client.read()) and entry.value == value)


def write(client, value):
    wait_until(lambda: (entry := client.read()) and client.compare_and_set(value, entry.revision))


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


def check_that_one_writer_wins(clients, rounds):
    def attempt(client, value, revision):
        return client.compare_and_set(value, revision)

    with ThreadPoolExecutor(len(clients)) as executor:
        for _ in range(rounds):
            values = [uuid.uuid4().bytes for _ in clients]
            revisions = [wait_until(client.read).revision for client in clients]
            outcomes = list(executor.map(attempt, clients, values, revisions))
            assert sum(outcomes) == 1
            for client in clients:
                wait_for_value(client, values[outcomes.index(True)])


def test_exactly_one_write_wins_and_is_pushed_to_all(stack, server, monkeypatch):
    monkeypatch.setattr("geartrain.elastic.store._POLL_SECONDS", 1000)
    *writers, observer = join(stack, server.invite, "abc")
    check_that_one_writer_wins(writers, 20)
    wait_for_value(observer, writers[0].read().value)


def test_a_wrong_token_is_refused(stack, server):
    with pytest.raises(InviteRejectedError):
        join(stack, replace(server.invite, token="wrong"), "a")


def test_oversized_messages_and_those_of_other_jobs_are_dropped(stack, server):
    (client,) = join(stack, server.invite, "a")

    async def publish(connection):
        await connection.publish(job_subject(server.invite, "messages", "a"), bytes(MAX_MESSAGE_BYTES + 1))
        await connection.publish(job_subject(replace(server.invite, job="other"), "messages", "a"), b"other")
        await connection.publish(job_subject(server.invite, "record"), b"x", headers={"Nats-Sequence": "x"})
        await connection.publish(job_subject(server.invite, "messages", "a"), b"valid")

    on_raw_connection(server.invite, publish)
    assert wait_until(client.receive) == [b"valid"]
    wait_for_value(client, None)


def test_a_restart_of_the_server_keeps_the_record_and_the_transfers(stack, server):
    a, b = join(stack, server.invite)
    write(a, b"first")
    wait_until(a.listening_seconds)
    has_arrived = start_transfer(a, b, 20_000_000)
    server.kill(0)
    wait_until(lambda: a.read() is None and a.listening_seconds() == 0)
    assert start_transfer(a, b, nodes=[0, 0])(), "the workers of one node do not need the server"
    server.start(0)
    wait_for_value(a, b"first")
    assert has_arrived()


def test_a_revision_from_before_the_loss_of_the_store_is_refused(stack, server):
    a, b = join(stack, server.invite)
    write(a, b"old")
    old = a.read()
    server.kill(0)
    has_arrived = start_transfer(a, b)
    shutil.rmtree(server.store(0))
    server.start(0)
    wait_for_value(b, None)
    write(b, b"new")
    assert has_arrived()
    assert b.read().revision == old.revision
    assert not a.compare_and_set(b"successor of old", old.revision)
    wait_for_value(a, b"new")


def test_a_deleted_bucket_is_created_again(stack, server):
    (client,) = join(stack, server.invite, "a")
    write(client, b"first")
    on_raw_connection(server.invite, lambda connection: connection.jetstream().delete_key_value("geartrain-job"))
    wait_for_value(client, None)
    write(client, b"second")


@pytest.mark.parametrize("signum", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.slow)])
def test_a_cluster_survives_the_loss_of_its_leader(stack, tmp_path, signum):
    cluster = stack.enter_context(NatsCluster(tmp_path, 3))
    clients = join(stack, cluster.invite, "abcd")
    check_that_one_writer_wins(clients, 20)
    value = clients[0].read().value
    info = on_raw_connection(cluster.invite, lambda connection: connection.jetstream().stream_info("KV_geartrain-job"))
    cluster.processes[int(info.cluster.leader.removeprefix("server"))].send_signal(signum)
    assert start_transfer(*clients[:2])()
    (late,) = join(stack, cluster.invite, "e")
    wait_for_value(late, value)
    write(late, b"after")
    for client in clients:
        wait_for_value(client, b"after")
    check_that_one_writer_wins(clients, 20)


@pytest.mark.slow
def test_no_increment_is_lost_or_doubled_while_the_servers_of_a_cluster_restart(stack, tmp_path):
    cluster = stack.enter_context(NatsCluster(tmp_path, 3))
    clients = join(stack, cluster.invite, "abcd")
    written = []
    is_done = threading.Event()

    def increment(client):
        while not is_done.wait(0.02 - time.monotonic() % 0.02):  # all at the same moment
            if entry := client.read():
                count = int(entry.value or 0) + 1
                if client.compare_and_set(b"%d" % count, entry.revision):
                    written.append(count)

    def wait_for_writes():
        goal = len(written) + 150
        wait_until(lambda: len(written) > goal)

    executor = stack.enter_context(ThreadPoolExecutor(len(clients)))
    stack.callback(is_done.set)
    for client in clients:
        executor.submit(increment, client)
    for index in [0, 1, 2] * 2:
        wait_for_writes()
        cluster.kill(index)
        wait_for_writes()
        cluster.start(index)
    assert len(written) == len(set(written))


def test_a_transfer_behind_nat_survives_an_address_change(stack, tmp_path):
    if not wan_module.is_available():
        pytest.skip("needs root, iproute2 and nftables")
    wan = stack.enter_context(Wan())
    wan.add("b", delay=0.02, loss=0.001, mbit=2, nat=True)
    server = stack.enter_context(NatsCluster(tmp_path, 1, ROUTER_ADDRESS, wan.prefix(ROUTER)))
    (a,) = wan.call(ROUTER, lambda: join(stack, server.invite, "a"))
    (b,) = wan.call("b", lambda: join(stack, server.invite, "b"))
    has_arrived = start_transfer(a, b, 500_000)
    wan.change_address("b")
    write(a, b"meanwhile")
    assert has_arrived()
    wait_for_value(b, b"meanwhile")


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
    write(a, b"value")
    assert start_transfer(a, b)()


def test_close_delivers_the_last_messages_and_leaves_nothing_running(stack, server):
    (b,) = join(stack, server.invite, "b")
    wait_until(b.listening_seconds)
    threads = set(threading.enumerate())
    children = set(psutil.Process().children())
    (a,) = join(stack, server.invite, "a")
    wait_until(a.listening_seconds)
    pending = a.channel("round", ["a", "b"]).receive(1, 0, 1)
    a.set_heartbeat(lambda: b"leaving")
    a.send("b", b"goodbye")
    a.close()
    assert isinstance(pending.exception(0), RuntimeError)
    assert set(threading.enumerate()) <= threads
    assert set(psutil.Process().children()) <= children
    assert wait_until(b.receive) == [b"goodbye"]
    assert wait_until(b.heartbeats)["a"].payload == b"leaving"


BLOCKED_WORKER = """
import ctypes, sys, time
from geartrain.elastic.client import Client
from geartrain.elastic.invite import Invite

client = Client(Invite.parse(input()), "a")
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
    wait_until(lambda: time.monotonic() - wait_until(b.heartbeats)["a"].age > blocked_since + 1)
    worker.send_signal(signal.SIGSTOP)
    wait_until(lambda: b.heartbeats()["a"].age > 2)
