"""Describes the processes of an emulated run, which the supervisor forks into their namespaces.

Ranks get torchrun's environment variables, and a store on the first rank's node.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from geartrain.runtime.launch.launcher_env import make_torchrun_env
from geartrain.runtime.launch.rank_process import RankJob, run_rank
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.emulated.rank_setup import serve_rendezvous_store
from geartrain.simulator.emulated.supervisor_client import EmulatedNetworkHandle
from geartrain.simulator.emulated.supervisor_messages import ChildProcessSpec

_FIRST_PORT = 20_000
_NUM_PORTS = 10_000

_port_counter = 0


def _next_port() -> int:
    """Return a fresh port, since connections of the previous run may linger in a reused network."""
    global _port_counter
    _port_counter = (_port_counter + 1) % _NUM_PORTS
    return _FIRST_PORT + _port_counter


def make_child_process_specs(
    network: EmulatedNetworkHandle, placement: Placement, job: RankJob
) -> Iterator[ChildProcessSpec]:
    """Yield a description of each process to start for an emulated run."""
    host_by_rank = network.plan.host_by_rank
    port = _next_port()
    master = network.info.addresses[host_by_rank[0]]
    yield ChildProcessSpec(
        host_by_rank[0], {}, pickle.dumps(partial(serve_rendezvous_store, master, port, job)), auxiliary=True
    )
    for rank, host in enumerate(host_by_rank):
        environ = make_torchrun_env(rank, placement.nodes, address=master, port=port, run_id=Path(job.folder).name)
        yield ChildProcessSpec(host, environ, pickle.dumps(partial(run_rank, job)))
