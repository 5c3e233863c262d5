"""`geartrain.simulate`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from geartrain.api import given
from geartrain.api.given import GivenCluster
from geartrain.api.run import LOCAL, ROOFLINE, model_of
from geartrain.api.script_run import ScriptRun, check_script
from geartrain.common.flag_names import python_words
from geartrain.engines.simulated.script.run import simulate_script
from geartrain.perf.compute.compute import ComputeModel


def simulate(
    script: str | Path,
    args: Sequence[object] = (),
    *,
    cluster: GivenCluster = LOCAL,
    workers: int = 4,
    compute: str | ComputeModel = ROOFLINE,
    module: bool = False,
    real_clock: bool = False,
    seed: int | None = None,
    fake_cuda: bool | None = None,
) -> ScriptRun:
    """Run a torchrun script on a simulated cluster, and show where its time goes.

    Args:
        script: a Python file, which is run unchanged on every rank; its tensors are real, its time is computed.
        args: what it finds behind its name in `sys.argv`.
        cluster, compute: as of `geartrain.Run`; what this machine takes cannot be measured of a script.
        workers: ranks that it runs on.
        module: `script` is the name of a module, as after `python -m`.
        real_clock: leave the script's own clock alone.
        seed: of the ranks' random states, to repeat a run. Default: another one in each run.
        fake_cuda: let the script have the cluster's GPUs, computed on the CPU. Default: where there is no GPU.

    Raises ScriptError where the script cannot run here; RankFailed, DeadlockError or CollectiveMismatch for what goes
    wrong while it runs.

    Example:
        >>> simulate("train.py", ["--epochs", 2], cluster="ethernet-10g", workers=8).time  # doctest: +SKIP
    """
    with python_words():
        ranks = given.whole("workers", workers)
        check_script(script, ranks, module=module, simulated=True)
        machines, model = given.the_cluster(cluster), model_of(compute)
        record = simulate_script(
            str(script),
            [str(one) for one in args],
            machines,
            ranks,
            compute=model,
            real_clock=real_clock,
            seed=seed,
            module=module,
            fake_cuda=fake_cuda,
        )
        return ScriptRun(record, model.report())
