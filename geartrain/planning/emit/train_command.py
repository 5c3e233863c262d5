"""Write a planned training configuration as a `geartrain train` command."""

from __future__ import annotations

import shlex

from geartrain.planning.emit.target import (
    LAUNCH_SCRIPT,
    TargetFramework,
    count_nodes,
    render_launch_script,
    torchrun_command,
)
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.rental_cost import JobEstimate
from geartrain.strategies.model_parallel.search_space import LayoutSearchSpace
from geartrain.training.core.strategy_parser import with_options


def _render_train_script(job: JobEstimate, names: ModelAndClusterNames) -> dict[str, str]:
    best = job.plan.best
    workload = job.plan.request.workload
    strategy = best.strategy
    if names.kind == "workload" and workload.has_master_weights and hasattr(strategy, "param_dtype"):
        strategy = with_options(strategy, {"param_dtype": workload.dtype})
    command = [*torchrun_command(job), "-m geartrain train"] if count_nodes(job) > 1 else ["geartrain train"]
    command += [f"--strategy {shlex.quote(str(strategy))}", f"--workers {best.ranks} --batch {best.batch}"]
    missing = ["--out DIR"]
    if names.kind == "task":
        command.append(f"--task {shlex.quote(names.model_name)}")
    else:
        missing.append("--task FILE.py:NAME")
    if job.tokens:
        command.append(f"--steps {job.num_steps}")
    else:
        missing.append("--steps N")
    return {LAUNCH_SCRIPT: render_launch_script(job, f"Usage: sh {LAUNCH_SCRIPT} {' '.join(missing)}", command)}


GEARTRAIN_TARGET: TargetFramework = TargetFramework(
    framework="eager",
    precisions=("bf16_mixed", "fp16_mixed", "bf16", "fp16", "tf32", "fp32"),
    tunings=("full", "lora"),
    # Built-in workloads call their layers block0, block1, ..., unlike the model that the user will train.
    layout_space=lambda workload: LayoutSearchSpace(
        per_layer_plans=not any(block.contains("block0") for block in workload.blocks)
    ),
    render=_render_train_script,
)
