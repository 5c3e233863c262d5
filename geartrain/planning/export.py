"""Export a planned training configuration as a command line or JSON."""

from __future__ import annotations

import shlex
from dataclasses import asdict, dataclass
from typing import Any

from geartrain.core.options.formatting import format_options
from geartrain.planning.types import Plan

NODE_FILE = "plan-node.toml"
"""The cluster file that is saved with a plan for one of a cluster's later nodes."""


@dataclass(frozen=True, kw_only=True)
class ModelAndClusterNames:
    """The model and cluster of a plan as the user specified them, for use in exported scripts and commands.

    Attributes:
        kind: "workload" or "task".
        model_name: Name of the workload or task.
        cluster: Preset name or file path.
        batch_split: Batch split policy, unless it is "equal".
        data: The absolute path or pattern of the training data, if it was given.
    """

    kind: str
    model_name: str
    cluster: str
    batch_split: str | None = None
    data: str | None = None


def as_command(plan: Plan, names: ModelAndClusterNames) -> str:
    """Return the command that simulates the plan or, for rented GPUs and other frameworks, repeats its prediction."""
    request = plan.request
    command = "predict" if request.gpu or request.framework else "compare"
    argv = ["geartrain", command, f"--{names.kind}", names.model_name]
    cluster = NODE_FILE if request.skips_first_node else names.cluster
    argv += ["--gpu", request.gpu] if request.gpu else ["--cluster", cluster]
    argv += ["--workers", str(plan.best.ranks), "--batch", str(plan.best.batch)]
    argv += ["--strategies", str(plan.best.strategy)]
    if request.framework:
        argv += ["--framework", str(request.framework)]
    if names.batch_split:
        argv += ["--batch-split", names.batch_split]
    if str(request.compute_model) != "fitted":
        argv += ["--compute", str(request.compute_model)]
    return shlex.join(argv)


def as_json(plan: Plan, names: ModelAndClusterNames) -> dict[str, Any]:
    """Return the best configuration, its runners-up and the notes on the search as plain values."""
    best = plan.best
    selection = plan.request.selection
    return {
        "format": 1,
        names.kind: names.model_name,
        "cluster": names.cluster,
        "nodes": [selection.cluster.node_name(node) for node in plan.nodes] if selection else None,
        "ranks": best.ranks,
        "services": best.num_service_ranks,
        "batch": best.batch,
        "batch_split": plan.request.cluster.batch_split,
        "activation_checkpoint": best.activation_checkpoint,
        "strategy": str(best.strategy),
        "layout": asdict(best.layout) if best.layout else None,
        "found_by": best.found_by,
        "best_uniform_step_time": best.best_uniform.step_time if best.best_uniform else None,
        "options": format_options(best.strategy),
        "step_time": best.step_time,
        "analytical": best.analytical.as_json(),
        "simulated": best.simulated.as_json() if best.simulated else None,
        "command": as_command(plan, names),
        "runners_up": [
            {
                "strategy": str(candidate.strategy),
                "ranks": candidate.ranks,
                "batch": candidate.batch,
                "activation_checkpoint": candidate.activation_checkpoint,
                "step_time": candidate.step_time,
                "simulated": candidate.simulated is not None,
            }
            for candidate in plan.runners_up
        ],
        "faster_per_sample": [
            {
                "strategy": str(candidate.strategy),
                "ranks": candidate.ranks,
                "batch": candidate.batch,
                "step_time": candidate.step_time,
            }
            for candidate in plan.faster_inexact_candidates
        ],
        "rejected": [{"candidate": candidate, "reason": reason} for candidate, reason in plan.rejected],
        "notes": list(plan.notes),
    }
