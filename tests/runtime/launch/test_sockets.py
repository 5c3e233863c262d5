"""Runs on one host listen on the loopback device only, whatever the environment names for runs on several."""

import ipaddress
import os
import socket
import sys
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist

import geartrain as gt
from geartrain.runtime.launch.child_processes import ChildProcess
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.emulated.engine import EmulatedEngine
from tests.runtime.launch import listening
from tests.runtime.launch.launching import free_port

pytestmark = [
    pytest.mark.multi,
    pytest.mark.xdist_group("processes"),
    pytest.mark.skipif(sys.platform != "linux", reason="reads the kernel's tables"),
]


@pytest.fixture(autouse=True)
def ignore_sockets_of_earlier_tests(monkeypatch):
    targets = (target for pid in listening.process_tree(os.getpid()) for target in listening.fd_targets(pid))
    monkeypatch.setenv(listening.INHERITED_VAR, " ".join({name for name in targets if name.startswith("socket:")}))


@dataclass(frozen=True)
class ListSocketsProgram:
    """`main(ctx)`: where all processes of the run listen, after each kind of socket has been used.

    Attributes:
        root: the process that started the run.
    """

    root: int

    def __call__(self, ctx):
        ctx.datagrams(64)
        own_store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        own_store.set("key", "value")
        dist.all_reduce(torch.ones(1))
        found = listening.listening(self.root)
        dist.barrier()
        return found


def test_real_run_listens_only_on_loopback(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    look = ListSocketsProgram(os.getpid())
    results = RealEngine("cpu").run(look, workers=2).results
    assert results == [{"127.0.0.1"}] * 2


@pytest.mark.emu
def test_an_emulated_run_listens_inside_its_networks():
    """Its nodes have addresses of their own there, and nothing of the host is in these networks."""
    engine = EmulatedEngine()
    try:
        found = engine.run(ListSocketsProgram(os.getpid()), load_cluster("ethernet-1g"), workers=2).results[0]
    finally:
        engine.close()
    own = ipaddress.ip_network("10.0.0.0/8")
    assert len(found) >= 2
    assert all(ipaddress.ip_address(one).is_loopback or ipaddress.ip_address(one) in own for one in found), found


@pytest.mark.parametrize("address", [None, "localhost"])
def test_init_on_one_host_listens_only_on_loopback(address):
    def init():
        os.environ.pop("GLOO_SOCKET_IFNAME", None)  # `init` respects an interface that the user chose
        if address:
            os.environ.update(RANK="0", WORLD_SIZE="1", MASTER_ADDR=address, MASTER_PORT=str(free_port()))
        dist.all_gather_object = None  # `init` must not unpickle what peers send.
        gt.init()
        assert listening.listening(os.getpid()) == {"127.0.0.1"}

    assert ChildProcess("fork", init).wait(60) == 0


def test_predictions_and_simulations_create_no_network_socket():
    def predict_and_compare():
        families = []
        sys.addaudithook(lambda event, args: families.append(args[1]) if event == "socket.__new__" else None)
        options = {"task": "digits", "workers": 2, "cluster": "ethernet-1g", "strategies": "ddp"}
        gt.predict(**options)
        gt.compare(**options, steps=1, jobs=1)
        assert {socket.AF_INET, socket.AF_INET6}.isdisjoint(families)

    assert ChildProcess("fork", predict_and_compare).wait(60) == 0
