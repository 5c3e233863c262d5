"""Implements `geartrain.simulate`, which runs a torchrun script on a simulated cluster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from geartrain.common.aliases import accepts_ranks
from geartrain.perf.compute.models import ComputeModel
from geartrain.perf.graph.framework_overhead import with_eager_timing
from geartrain.run import arguments
from geartrain.run.arguments import DEFAULT_COMPUTE_MODEL, ClusterLike, resolve_compute_model
from geartrain.scripts.ranks.run import simulate_script
from geartrain.scripts.result import ScriptRun, validate_script_launch_args


@accepts_ranks
def simulate(
    script: str | Path,
    args: Sequence[object] = (),
    *,
    cluster: ClusterLike | None = None,
    gpu: str | None = None,
    workers: int = 4,
    compute: str | ComputeModel = DEFAULT_COMPUTE_MODEL,
    module: bool = False,
    real_clock: bool = False,
    seed: int | None = None,
    repeatable: bool = False,
    fake_cuda: bool = True,
    steps: int | None = None,
    shapes_only: bool = False,
    share_ranks: bool = True,
) -> ScriptRun:
    """Run a torchrun script on a simulated cluster and report where its time goes.

    Args:
        script: A Python file, run unchanged on every rank. Tensors are real; only time is simulated.
        args: The script's command-line arguments.
        cluster, compute: See `geartrain.Run`. `compute="measured"` is not supported for scripts.
        gpu: Instead of `cluster`, typical servers of this GPU, such as "h100". Default for both: this machine.
        workers: Number of ranks.
        module: Treat `script` as a module name, like `python -m`.
        real_clock: Let the script see real time instead of virtual time.
        seed: Seed for the ranks' RNG states. Default: a new seed each time.
        repeatable: Give the same times in every run: leave out the CPU time of data loaders and Python code, which is
            measured on this machine, and let `seed` default to 0.
        fake_cuda: Give the script the cluster's GPUs, backed by the CPU. The host's GPUs are never used.
        steps: Stop the script after this many optimizer steps. Default: run it to its end, or for 3 steps if
            `shapes_only` is set.
        shapes_only: Give large tensors no data, to get the step time and memory of a job that this machine cannot
            hold. Losses and other computed values are then placeholders.
        share_ranks: With `shapes_only`, run one process for each class of equivalent ranks.

    Raises:
        ScriptError: If the script cannot be simulated.
        RankFailed, DeadlockError, CollectiveMismatch: If the script fails while running.

    Example:
        >>> simulate("train.py", ["--epochs", 2], cluster="ethernet-10g", workers=8).time  # doctest: +SKIP
    """
    ranks = arguments.require_int("workers", workers)
    validate_script_launch_args(script, ranks, module=module, simulated=True)
    resolved_cluster = arguments.resolve_cluster_or_gpu(cluster, gpu, ranks)
    compute_model = resolve_compute_model(compute)
    if steps is not None:
        steps = arguments.require_int("steps", steps)
    if repeatable and seed is None:
        seed = 0
    record = simulate_script(
        str(script),
        [str(arg) for arg in args],
        resolved_cluster,
        ranks,
        compute=with_eager_timing(compute_model, resolved_cluster),
        real_clock=real_clock,
        seed=seed,
        measure_host=not repeatable,
        module=module,
        fake_cuda=fake_cuda,
        shapes_only=shapes_only,
        share_ranks=share_ranks,
        steps=steps,
    )
    return ScriptRun(record, compute_model.report() + compute_model.cluster_notes(resolved_cluster))
