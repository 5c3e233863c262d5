"""`simulate_script`: any script written for `torchrun`, unchanged, under the virtual clock."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

import torch

from geartrain.common.usercode.main_module import MainModule
from geartrain.engines.simulated.explain import Explainer
from geartrain.engines.simulated.fabric import Fabric
from geartrain.engines.simulated.script.ahead import import_ahead
from geartrain.engines.simulated.script.program import Program
from geartrain.engines.simulated.script.start import run_forked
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
    """Run a script on `ranks` simulated devices of a cluster, each rank in a process of its own.

    Args:
        script: a Python file that reads RANK, WORLD_SIZE and so on from its environment, as under torchrun.
        args: what it finds in `sys.argv` behind its own name.
        cluster: the machines and links.
        ranks: one per device, node by node.
        compute: prices operations; None makes compute free.
        real_clock: `time.time`, `sleep` and the like stay real.
        seed: of the random states with which ranks start (each with another), of jitter and stragglers. None: another
            one in each run, as new processes have.
        algorithms: collective kind -> algorithm, instead of the choice by size.
        module: `script` is the name of a module, as after `python -m`.
        fake_cuda: let the script have the cluster's GPUs, computed on the CPU. None: where there is no GPU here.

    Raises ScriptError, DeadlockError, CollectiveMismatch, RankFailed; the last three carry the record so far.
    """
    main = MainModule(script, tuple(args), module)
    main.check()
    import_ahead(main)
    explain = Explainer()
    fabric = explain.fabric = Fabric(Placement(cluster, ranks), dict(algorithms or {}), explain)
    environments = {rank: _environment(fabric.placement, rank) for rank in range(ranks)}
    gpus = not torch.cuda.is_available() if fake_cuda is None else fake_cuda
    drawn = int.from_bytes(os.urandom(4), "little") if seed is None else seed
    return run_forked(Program(main, environments, drawn, real_clock, gpus), fabric, compute)


def _environment(placement: Placement, rank: int) -> dict[str, str]:
    """What torchrun would put into the environment of this rank."""
    one_machine = placement.cluster.name == LOCAL  # which has a node for each rank only to compute on
    at = [0 if one_machine else placement.node(other) for other in range(placement.num_ranks)]
    node, nodes = at[rank], sorted(set(at))
    peers = [other for other, its in enumerate(at) if its == node]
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
