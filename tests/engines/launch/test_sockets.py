"""Runs on one host listen on the loopback device only, whatever the environment names for runs on several."""

import ipaddress
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from geartrain.engines.emulated.engine import EmulatedEngine
from geartrain.engines.real.engine import RealEngine, launch_script
from geartrain.perf.cluster.load import load_cluster
from tests.engines.launch import listening

pytestmark = [
    pytest.mark.multi,
    pytest.mark.xdist_group("processes"),
    pytest.mark.skipif(sys.platform != "linux", reason="reads the kernel's tables"),
]


@dataclass(frozen=True)
class ListSocketsProgram:
    """`main(ctx)`: where all processes of the run listen, after each kind of socket has been used.

    Attributes:
        root: the process that started the run.
        on_lost_worker: "survives" selects our supervisor, which creates its own store, instead of torchrun's agent.
    """

    root: int
    on_lost_worker: str = "fails"

    def __call__(self, ctx):
        ctx.datagrams(64)
        dist.all_reduce(torch.ones(1))
        found = listening.listening(self.root)
        dist.barrier()
        return found


@pytest.mark.parametrize("on_lost_worker", ["fails", "survives"])
def test_real_run_listens_only_on_loopback(on_lost_worker, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    look = ListSocketsProgram(os.getpid(), on_lost_worker)
    results = RealEngine("cpu").run(look, load_cluster("local"), workers=2).results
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


def test_script_run_listens_only_on_loopback():
    launch_script(Path(listening.__file__), [str(os.getpid()), "1"], ranks=2)
