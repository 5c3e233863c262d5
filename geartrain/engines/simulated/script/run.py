"""Runs an unmodified `torchrun` script under the virtual clock."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

import torch

from geartrain.common.usercode.main_module import MainModule
from geartrain.engines.simulated.diagnostics import FailureExplainer
from geartrain.engines.simulated.fabric import Fabric
from geartrain.engines.simulated.script.preload import preload_torch_modules
from geartrain.engines.simulated.script.processes import run_forked
from geartrain.engines.simulated.script.rank_main import SimulatedScript
from geartrain.perf.cluster.load import LOCAL
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.trace.log import RunRecord


def simulate_script(
    script: str,
    args: Sequence[str],
    cluster: Cluster,
    ranks: int,
    *,
    compute: ComputeModel | None = None,
    real_clock: bool = False,
    seed: int | None = None,
    algorithms: Mapping[str, str] | None = None,
    module: bool = False,
    fake_cuda: bool | None = None,
) -> RunRecord:
    """Run a script on `ranks` simulated devices of a cluster, with one process per rank.

    Args:
        script: A Python file that reads RANK, WORLD_SIZE and so on from its environment, as under torchrun.
        args: Command-line arguments of the script.
        cluster: The nodes and links to simulate.
        ranks: Number of ranks, placed one per device, node by node.
        compute: Estimates operator times. With None, computation takes no time.
        real_clock: Whether `time.time`, `sleep` and similar functions use real time.
        seed: Seed for the ranks' (distinct) initial RNG states, jitter and stragglers. None picks a new seed for every
            run.
        algorithms: Algorithm for each collective type, overriding the size-based choice.
        module: Whether `script` is a module name, as with `python -m`.
        fake_cuda: Whether to give the script the cluster's GPUs, computing on the CPU. None enables this if the host
            has no GPU.

    Raises:
        ScriptError: If the script cannot be simulated.
        DeadlockError, CollectiveMismatch, RankFailed: If the run fails. These carry the partial record.
    """
    main = MainModule(script, tuple(args), module)
    main.check()
    preload_torch_modules(main)
    explain = FailureExplainer()
    fabric = explain.fabric = Fabric(Placement(cluster, ranks), dict(algorithms or {}), explain)
    environments = {rank: _torchrun_environment(fabric.placement, rank) for rank in range(ranks)}
    use_fake_cuda = not torch.cuda.is_available() if fake_cuda is None else fake_cuda
    run_seed = int.from_bytes(os.urandom(4), "little") if seed is None else seed
    return run_forked(SimulatedScript(main, environments, run_seed, real_clock, use_fake_cuda), fabric, compute)


def _torchrun_environment(placement: Placement, rank: int) -> dict[str, str]:
    """Return the environment variables that torchrun would set for `rank`."""
    one_machine = placement.cluster.name == LOCAL  # its one node per rank only models compute
    node_by_rank = [0 if one_machine else placement.node(other) for other in range(placement.num_ranks)]
    node, nodes = node_by_rank[rank], sorted(set(node_by_rank))
    peers = [other for other, other_node in enumerate(node_by_rank) if other_node == node]
    values = {
        "RANK": rank,
        "WORLD_SIZE": placement.num_ranks,
        "LOCAL_RANK": peers.index(rank),
        "LOCAL_WORLD_SIZE": len(peers),
        "GROUP_RANK": nodes.index(node),
        "GROUP_WORLD_SIZE": len(nodes),
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": placement.num_ranks,
        "ROLE_NAME": "default",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": 29500,
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_MAX_RESTARTS": 0,
        "TORCHELASTIC_RUN_ID": "simulated",
        "OMP_NUM_THREADS": 1,
    }
    return {name: str(value) for name, value in values.items()}
