"""Direct links between real clients. The tests close, cut and misuse only links and servers that they have created."""

import gc
import os
import random
import socket
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack, closing, suppress

import psutil
import pytest
import zmq

import geartrain as gt
from benchmarks.common import wan as wan_module
from benchmarks.common.wan import ROUTER, ROUTER_ADDRESS, Wan
from geartrain.network import direct_links
from geartrain.network.channel import owned_address, wire_id
from geartrain.network.chunks import ChunkHeader, FrameKind
from geartrain.network.connection import subject
from geartrain.network.direct_links import Greeting, LinkOffer
from geartrain.network.link import PORTS
from geartrain.network.probe import probe_server_link
from geartrain.pool.server import serve
from tests.job_server import require_nats_server
from tests.network.test_client import PATIENCE, join, on_raw_connection, wait_until
from tests.tiers import slow

pytestmark = [pytest.mark.extended, pytest.mark.multi]

A = owned_address("a", "laptop")
B = owned_address("b", "desktop")


@pytest.fixture
def stack():
    require_nats_server()
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def pair(stack, job_server):
    (a,) = join(stack, job_server.add_invite("laptop"), [A], "node")
    (b,) = join(stack, job_server.add_invite("desktop"), [B], "node")
    return a, b


def exchange(a, b, size=1000):
    """Start a message in each direction. Return a function that waits for both, and checks them."""
    name = uuid.uuid4().hex
    channels = [a.channel(name, [A, B]), b.channel(name, [A, B])]
    data = [os.urandom(size), os.urandom(size)]
    received = [channel.receive(1 - channel.rank, 0, size) for channel in channels]
    for channel in channels:
        channel.send(1 - channel.rank, 0, data[channel.rank])

    def have_arrived():
        is_intact = [bytes(future.result(PATIENCE)) for future in received] == data[::-1]
        for channel in channels:
            channel.close()
        return is_intact

    return have_arrived


def routes(*clients):
    return {client.route().route for client in clients}


def link_up(a, b):
    assert exchange(a, b)()
    for client in (a, b):
        with closing(client.channel(uuid.uuid4().hex, [A, B])) as channel:
            channel.wait_for_link(1 - channel.rank, PATIENCE)
    assert routes(a, b) == {"direct"}


def link_sockets():
    """Return this process's sockets with one of the links' ports at either end."""
    connections = psutil.Process().net_connections("tcp")
    return [each for each in connections if each.laddr.port in PORTS or (each.raddr and each.raddr.port in PORTS)]


def listeners():
    return [each.laddr for each in link_sockets() if each.status == psutil.CONN_LISTEN]


def on_thread(client, function):
    async def call():
        return function(client._routes._links)

    return client._routes.thread.submit(call()).result(PATIENCE)


def test_tensors_bypass_the_server_and_status_says_so(pair, job_server):
    a, b = pair
    link_up(a, b)
    server = psutil.Process(job_server.pid)
    before = server.io_counters().read_chars if psutil.LINUX else 0
    assert all(exchange(a, b, size)() for size in (0, 1, 70_000, 3_000_000, 20_000_001))
    assert not psutil.LINUX or server.io_counters().read_chars - before < 4_000_000
    machines = {machine.name: machine for machine in gt.status(job_server.invite_path).machines}
    assert [machines[name].route for name in ("laptop", "desktop")] == ["direct", "direct"]
    assert machines["laptop"].link_speed > 1e6


def test_worker_listens_only_for_a_peer_in_a_job_and_on_loopback_for_a_local_one(pair, job_server):
    a, b = pair
    probe_server_link(job_server.invite, 2**17, 0)
    a.channel("round", [A, B]).send(1, 0, b"x")  # b shares no channel with a, so it does not answer
    time.sleep(1.5)
    assert link_sockets() == []
    link_up(a, b)
    assert {address.ip for address in listeners()} == {"127.0.0.1"}
    a.close()
    b.close()
    assert link_sockets() == []


def test_variable_on_one_side_switches_links_off(stack, job_server, monkeypatch):
    (a,) = join(stack, job_server.invite, [A])
    monkeypatch.setenv("GEARTRAIN_DIRECT_LINKS", "0")
    (b,) = join(stack, job_server.invite, [B])
    assert exchange(a, b, 1_000_000)()
    time.sleep(1.5)
    assert (routes(a, b), link_sockets()) == ({"relay"}, [])


def test_messages_survive_connections_and_links_that_close_at_random(pair):
    a, b = pair
    rng = random.Random(0)
    link_up(a, b)
    for _ in range(8):
        have_arrived = exchange(a, b, rng.choice([5000, 300_000, 12_000_000]))
        time.sleep(rng.random() * 0.02)
        connected = [each for each in link_sockets() if each.raddr]
        if connected and rng.random() < 0.5:
            with suppress(OSError), socket.socket(fileno=os.dup(rng.choice(connected).fd)) as connection:
                connection.shutdown(socket.SHUT_RDWR)
        else:
            on_thread(a, lambda links: links._close_link(wire_id(B), links._peers[wire_id(B)].generation + 1))
        assert have_arrived()
    link_up(a, b)


def test_revoking_closes_open_links(pair, job_server, monkeypatch):
    a, b = pair
    link_up(a, b)
    monkeypatch.setattr(direct_links, "_LEASE_SECONDS", 2.0)
    monkeypatch.setattr(a._routes._links, "_give_up", lambda *_: None)  # the revoked side keeps its end
    channels = [client.channel("after", [A, B]) for client in pair]
    job_server.revoke("laptop")
    wait_until(lambda: routes(b) == {"relay"})
    wait_until(lambda: not any(each.status == psutil.CONN_ESTABLISHED for each in link_sockets()))
    channels[0].send(1, 0, b"late")
    with pytest.raises(TimeoutError):
        channels[1].receive(0, 0, 4).result(1.5)
    assert routes(a) == {"direct"}


def test_only_the_greeted_key_is_admitted_and_only_as_itself(stack, job_server):
    """A hand-written peer greets as the laptop, and then dials with several keys and in several names."""
    laptop = job_server.add_invite("laptop")
    (b,) = join(stack, job_server.add_invite("desktop"), [B], "node")
    third = owned_address("c", "third")
    channel = b.channel("round", [A, B, third])
    from_laptop, from_third = channel.receive(0, 0, 100), channel.receive(2, 0, 100)
    keys = zmq.curve_keypair()
    offer = LinkOffer(hosts=(), port=None, num_connections=2)
    greeting = Greeting(key=zmq.utils.z85.decode(keys[0]).hex(), is_at_server=True, generation=0, offer=offer)

    def greet(invite):
        name = subject(invite.user, "chunks", wire_id(B).hex(), "greeting")
        on_raw_connection(invite, lambda connection: connection.publish(name, wire_id(A) + greeting.encode()))

    greet(job_server.add_invite("guest"))
    time.sleep(0.5)
    assert listeners() == [], "another invite cannot give the laptop's key"
    b._routes._links._give_up = lambda *_: None  # this peer greets only once
    greet(laptop)
    ((_, port),) = wait_until(listeners)
    context = zmq.Context()
    stack.callback(context.destroy, linger=0)

    def send(own_keys, senders, text):
        peer = stack.enter_context(closing(context.socket(zmq.DEALER)))
        peer.linger = 0
        peer.routing_id = b"\1\0"
        if own_keys:
            peer.curve_publickey, peer.curve_secretkey = own_keys
            peer.curve_serverkey = b._routes._links._keys[0]  # every invite can read it
        peer.connect(f"tcp://127.0.0.1:{port}")
        for sender in senders:
            header = ChunkHeader(FrameKind.DATA, 0, wire_id(sender), wire_id("round"), size=len(text))
            peer.send_multipart([header.pack(), text])

    send(None, [A], b"plain")
    send(zmq.curve_keypair(), [A], b"stranger")
    with socket.create_connection(("127.0.0.1", port)) as raw:
        raw.sendall(random.Random(0).randbytes(5000))
    time.sleep(1)
    assert not from_laptop.done()
    send(keys, [third, A], b"real")
    assert bytes(from_laptop.result(PATIENCE)) == b"real"
    assert not from_third.done()


def test_offer_cannot_name_other_ports_or_special_addresses():
    with pytest.raises(ValueError, match="port"):
        LinkOffer(hosts=("10.0.0.2",), port=80, num_connections=2)
    with pytest.raises(ValueError, match="hosts"):
        LinkOffer(hosts=("example.org",), port=PORTS.start, num_connections=2)
    hosts = ("10.0.0.2", "fd00::2", "127.0.0.1", "::ffff:127.0.0.1", "169.254.0.2", "0.0.0.0", "fd00::2%x", "224.0.0.1")
    offer = LinkOffer(hosts=hosts, port=PORTS.start, num_connections=2)
    assert [str(host) for host in offer.hosts if direct_links._is_remote(host)] == ["10.0.0.2", "fd00::2"]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_leaves_the_link_alone(pair):
    a, b = pair
    link_up(a, b)
    have_arrived = exchange(a, b, 5_000_000)
    pid = os.fork()
    if pid == 0:
        try:
            a.close()
            gc.collect()
        finally:
            os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    assert have_arrived()
    link_up(a, b)


def start_wan(stack, folder, hidden=None, min_nodes=1):
    """Return the nodes a and b, of which `hidden` is behind NAT, and a server on their router."""
    if not wan_module.is_available():
        pytest.skip("needs root, iproute2 and nftables")
    wan = stack.enter_context(Wan())
    for name in "ab":
        wan.add(name, mbit=100, nat=name == hidden)
    return wan, stack.enter_context(wan.call(ROUTER, lambda: serve(f"{ROUTER_ADDRESS}:0", folder, min_nodes=min_nodes)))


@pytest.fixture
def wan_pair(stack, tmp_path):
    def build(hidden=None):
        wan, server = start_wan(stack, tmp_path, hidden)
        (a,) = wan.call("a", lambda: join(stack, server.invite, [A]))
        (b,) = wan.call("b", lambda: join(stack, server.invite, [B]))
        return wan, a, b

    return build


def block_links(wan, match=""):
    """Drop packets between the two nodes, but not those to and from the server."""
    wan.run(
        ROUTER,
        "nft add table ip between",
        "nft 'add chain ip between rules { type filter hook forward priority 0; }'",
        f"nft 'add rule ip between rules {match} drop'",
    )


@pytest.mark.parametrize("hidden", ["a", slow("b")])
def test_one_reachable_side_is_enough_and_the_rate_is_that_of_the_link(wan_pair, hidden):
    _, a, b = wan_pair(hidden)
    link_up(a, b)
    assert exchange(a, b, 6_000_000)()
    assert 10e6 < 8 * a.route().rate < 110e6


@pytest.mark.parametrize("match", [slow(""), "meta length > 1000"], ids=["all packets", "full packets"])
def test_blocked_link_costs_only_speed(wan_pair, match):
    wan, a, b = wan_pair()
    block_links(wan, match)
    for _ in range(4):
        assert exchange(a, b, 1_000_000)()
        assert routes(a, b) == {"relay"}
        time.sleep(0.3)


def test_link_that_is_cut_in_a_transfer_loses_nothing_and_returns(wan_pair):
    wan, a, b = wan_pair()
    link_up(a, b)
    have_arrived = exchange(a, b, 15_000_000)
    block_links(wan)
    assert have_arrived()
    assert routes(a, b) == {"relay"}
    wan.run(ROUTER, "nft delete table ip between")
    link_up(a, b)


TRAINING = """
import copy, sys, torch, geartrain as gt

def train(model, optimizer, step, share):
    inputs = torch.randn(8, 1000, generator=torch.Generator().manual_seed(step))
    optimizer.zero_grad()
    model(inputs[list(share)]).square().mean().backward()
    optimizer.step()

torch.manual_seed(0)
model = torch.nn.Linear(1000, 1000)
alone = copy.deepcopy(model)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
with gt.attach(model, optimizer, strategy="ddp", ctx=gt.init(join=sys.argv[1], main=sys.argv[2] == "a")) as job:
    for step in job.steps(10, batch_size=8):
        if not job.driver.dispatcher.shield.is_extra:
            print(step, len(job.share), flush=True)
        train(model, optimizer, step, job.share)
for step in range(10):
    train(alone, torch.optim.SGD(alone.parameters(), lr=1), step, range(8))
torch.testing.assert_close(model.weight, alone.weight)
"""


@pytest.mark.slow  # CI cuts a link during a transfer, above
@pytest.mark.timeout(300)
def test_job_whose_link_is_cut_in_a_round_trains_as_a_plain_loop(stack, tmp_path):
    wan, server = start_wan(stack, tmp_path, min_nodes=2)
    invites = {"a": server.invite, "b": server.add_invite("b")}
    nodes = []
    for name, invite in invites.items():
        invite.write(tmp_path / name)
        command = [sys.executable, "-c", TRAINING, tmp_path / name, name]
        nodes.append(wan.popen(name, command, cwd=tmp_path, stdout=subprocess.PIPE, text=True))
    shares = []
    for line in nodes[1].stdout:
        shares.append(tuple(map(int, line.split())))
        if len(shares) == 4:
            time.sleep(0.1)  # the gradients take a third of a second
            block_links(wan, "counter")
    assert [node.wait() for node in nodes] == [0, 0]
    assert [step for step, _ in shares] == list(range(shares[0][0], 10)), "no step is repeated or missed"
    assert "packets 0 " not in wan.run(ROUTER, "nft list table ip between")
