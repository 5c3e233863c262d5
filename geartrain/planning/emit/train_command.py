"""Write a planned training configuration as a config file of `geartrain train`, with a script that launches it."""

from __future__ import annotations

from geartrain.auto.layout_search.space import LayoutSearchSpace
from geartrain.core.framework import EAGER
from geartrain.core.strategy_parser import replace_options
from geartrain.planning.emit.target import (
    LAUNCH_SCRIPT,
    TargetFramework,
    count_nodes,
    render_launch_script,
    torchrun_command,
)
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.rental_cost import JobEstimate
from geartrain.strategies.options import PrecisionOptions

_CONFIG_FILE = "train.toml"


def _render_train_script(job: JobEstimate, names: ModelAndClusterNames) -> dict[str, str]:
    best = job.plan.best
    workload = job.plan.request.workload
    strategy = best.strategy
    if names.kind == "workload" and workload.has_master_weights and isinstance(strategy, PrecisionOptions):
        strategy = replace_options(strategy, param_dtype=workload.dtype)
    config: dict[str, str | int] = {}
    missing = ["--out DIR"]
    if names.kind == "task":
        config["task"] = names.model_name
    else:
        missing.append("--task FILE.py:NAME")
    config |= {"strategy": str(strategy), "workers": best.ranks, "batch": best.batch}
    if job.length:
        config["steps"] = job.num_steps
    else:
        missing.append("--steps N")

    command = ["geartrain train"]
    if count_nodes(job) > 1:
        command = [*torchrun_command(job), "-m geartrain train"]
    command.append(f'--config "$here/{_CONFIG_FILE}"')
    usage = f"Usage: sh {LAUNCH_SCRIPT} {' '.join(missing)}"
    import tomlkit

    return {LAUNCH_SCRIPT: render_launch_script(job, usage, command), _CONFIG_FILE: tomlkit.dumps(config)}


GEARTRAIN_TARGET: TargetFramework = TargetFramework(
    framework=EAGER,
    precisions=("bf16_mixed", "fp16_mixed", "bf16", "fp16", "tf32", "fp32"),
    tunings=("full", "lora"),
    # Built-in workloads call their layers block0, block1, ..., unlike the model that the user will train.
    layout_space=lambda workload: LayoutSearchSpace(
        per_layer_plans=not any(block.contains("block0") for block in workload.blocks)
    ),
    render=_render_train_script,
)
