"""How a machine finds its pool. Everything beyond loopback happens in network namespaces of the test."""

import asyncio
import json
import socket
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest

from benchmarks.common.wan import Wan
from geartrain.network import discovery
from geartrain.network.connection import InviteRevokedError, connect
from geartrain.network.invite import Invite, split_address
from geartrain.pool import addresses, wsl
from geartrain.pool.server import serve
from tests.job_server import start_server
from tests.network.test_client import wait_until
from tests.pool.machines import Machines


async def connected_host(invite):
    connection = await connect(invite, name="test")
    host = connection.connected_url.hostname
    await connection.abort()
    return host


def test_invite_has_every_usable_address_and_the_name(monkeypatch):
    interfaces = {
        "lo": ["127.0.0.1", "::1"],
        "docker0": ["172.17.0.1"],
        "eth0": ["fe80::1%eth0", "fd00::2", "192.168.7.2"],
        "unplugged": ["192.168.9.2"],
        "vpn0": ["10.8.0.2"],
    }
    entries = {
        name: [
            SimpleNamespace(family=socket.AF_INET6 if ":" in host else socket.AF_INET, address=host) for host in hosts
        ]
        for name, hosts in interfaces.items()
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: entries)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: {"unplugged": SimpleNamespace(flags="broadcast")})
    monkeypatch.setattr("geartrain.network.interfaces._default_route_address", lambda: "10.8.0.2")
    monkeypatch.setattr(socket, "gethostname", lambda: "desktop")
    expected = ["10.8.0.2", "192.168.7.2", "[fd00::2]", "172.17.0.1", "desktop"]
    assert addresses.hosts_for_invite(None) == expected
    assert addresses.hosts_for_invite("vm.example.org") == ["vm.example.org", *expected]
    assert addresses.hosts_for_invite("127.0.0.1") == ["127.0.0.1"]


@pytest.mark.parametrize(
    ("host", "variable", "searches"), [("10.0.0.1", "1", 1), ("10.0.0.1", "0", 0), ("127.0.0.1", "1", 0)]
)
def test_network_is_asked_rarely_and_never_for_loopback(monkeypatch, host, variable, searches):
    started = []
    monkeypatch.setenv("GEARTRAIN_DISCOVERY", variable)
    thread = SimpleNamespace(start=lambda: started.append(True))
    monkeypatch.setattr(discovery, "threading", SimpleNamespace(Thread=lambda **_: thread))
    finder = discovery.ServerFinder(Invite(f"{host}:1", "f" * 24, "laptop", "token"))
    finder.search()
    finder.search()
    assert len(started) == searches


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        ("nat", "portproxy add v4tov4 listenport=4333 connectport=4333 connectaddress=172.28.1.5\n"),
        ("mirrored", "-Protocol TCP -LocalPorts 4333"),
    ],
)
def test_steps_inside_wsl_fit_its_networking(tmp_path, monkeypatch, mode, expected):
    (tmp_path / "wslinfo").write_text(f"#!/bin/sh\necho {mode}\n")
    (tmp_path / "wslinfo").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    text = "\n".join(step.terminal_text() for step in wsl.steps_to_open_port("laptop", "172.28.1.5", 4333))
    assert expected in text
    assert ("portproxy" in text) == (mode == "nat")


@pytest.mark.extended
def test_stranger_at_the_first_address_is_passed_over(job_server, tmp_path):
    _, port = split_address(job_server.invite.address)
    laptop = job_server.add_invite("laptop")
    invite = replace(laptop, address=f"127.0.0.2:{port}", other_hosts=("127.0.0.3", "127.0.0.4", "127.0.0.1"))
    with serve(invite.address, tmp_path / "stranger") as stranger, socket.create_server(("127.0.0.3", port)):  # silent
        assert asyncio.run(connected_host(invite)) == "127.0.0.1"
        job_server.revoke("laptop")
        with pytest.raises(InviteRevokedError):
            asyncio.run(connected_host(invite))
        assert b"authentication error" in job_server.log_path.read_bytes()
        assert b"authentication error" not in stranger.log_path.read_bytes()


@pytest.mark.extended
@pytest.mark.multi
def test_companion_starts_with_the_first_invite_and_ends_with_the_server(tmp_path):
    def companions():
        found = []
        for child in psutil.Process().children():
            with suppress(psutil.Error):
                found += [child] if str(tmp_path) in child.cmdline() else []
        return found

    with start_server(tmp_path) as server:
        assert not companions()
        server.add_invite("laptop")
        server.add_invite("attic")
        assert len(wait_until(companions)) == 1
    wait_until(lambda: not companions())
    assert (tmp_path / "server/companion.log").read_text() == ""


@pytest.mark.emu
@pytest.mark.extended
@pytest.mark.timeout(300)
def test_machine_finds_its_pool_behind_a_vpn_and_after_a_new_lease(tmp_path, monkeypatch):
    monkeypatch.setenv("GEARTRAIN_DISCOVERY", "1")
    with Wan() as wan, Machines(tmp_path, wan) as machines:
        for name in ("desktop", "laptop"):
            wan.add(name)
            wan.run(name, "ip link delete wan")
        laptop_namespace = wan.prefix("laptop")[1].removeprefix("--net=")
        wan.run(
            "desktop",
            f"ip link add lan type veth peer name lan netns {laptop_namespace}",
            "ip address add 192.168.7.2/24 dev lan; ip link set lan up",
            "ip link add vpn type veth peer name far; ip link set vpn up; ip link set far up",
            "ip address add 10.8.0.2/24 dev vpn; ip route add default dev vpn",
        )
        wan.run("laptop", "ip address add 192.168.7.3/24 dev lan; ip link set lan up")

        with wan.call("laptop", lambda: socket.socket(type=socket.SOCK_DGRAM)) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(("224.0.0.251", 5353))
            membership = socket.inet_aton("224.0.0.251") + socket.inet_aton("192.168.7.3")
            listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            listener.settimeout(100)
            printed = machines.run("desktop", "invite", "laptop")
            announcement = listener.recv(9000)
        invite = Invite.parse(printed.output)
        assert invite.addresses[:2] == ("10.8.0.2:4333", "192.168.7.2:4333")
        assert b"_geartrain" in announcement
        assert not any(
            word.encode() in announcement for word in ("laptop", f"{socket.gethostname()}\x05local", invite.fingerprint)
        )

        join = machines.start("laptop", "join", "geartrain", "join", printed.invite).wait_for("Connected")
        join.process.terminate()
        join.wait()
        wan.run("desktop", "ip -4 address flush dev lan; ip address add 192.168.7.77/24 dev lan")
        assert "10.8.0.2" not in machines.start("laptop", "join").wait_for("Connected to 192.168.7.77:4333").output
        assert "192.168.7.77:4333" in wan.run("laptop", "ss -Htn state established")

        # Another machine gets the old address, and refuses at once. A caller that tries only once must still succeed.
        wan.run("laptop", "ip address add 192.168.7.2/32 dev lo")
        outdated = replace(invite, address="192.168.7.2:4333", other_hosts=())
        assert wan.call("laptop", lambda: asyncio.run(connected_host(outdated))) == "192.168.7.77"

        def laptop_row():
            return json.loads(machines.run("desktop", "status", "--json").output)["machines"][1]

        wait_until(lambda: laptop_row()["link_speed"])
        assert (laptop_row()["address"], laptop_row()["route"]) == ("192.168.7.3", "to server")
