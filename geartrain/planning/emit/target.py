"""`TargetFramework`, which describes a framework that plans can be written for, and helpers for its launch script."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from geartrain.auto.layout_search.space import CandidateLayout, LayoutSearchSpace
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.rental_cost import JobEstimate
from geartrain.simulator.graph.model_structure import analyze_structure
from geartrain.simulator.prediction.assumptions import describe_training_settings
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.options import PipelineOptions

LAUNCH_SCRIPT = "train.sh"
HF_KEY_BY_MODEL_OPTION = {
    "num_layers": "num_hidden_layers",
    "num_heads": "num_attention_heads",
    "num_kv_heads": "num_key_value_heads",
    "tie_embeddings": "tie_word_embeddings",
}
NODE_RANK_ARGUMENT = '"${NODE_RANK:?set it to the index of this node}"'
MASTER_ADDR_ARGUMENT = '"${MASTER_ADDR:?set it to the address of node 0}"'


@dataclass(frozen=True, kw_only=True)
class TargetFramework:
    """A training framework for which the planner can write config files.

    Attributes:
        framework: The framework profile that predicts the written configuration.
        precisions, tunings, optimizers: The values of `dtype`, `tuning` and `optimizer` that can be written.
        layout_space: Returns the layouts that the framework supports for a model.
        render: Returns the text of each file, by file name.
    """

    framework: FrameworkSpec
    precisions: tuple[str, ...] = ("bf16_mixed", "fp16_mixed", "fp32")
    tunings: tuple[str, ...] = ("full", "lora", "qlora")
    optimizers: tuple[str, ...] = ("adamw", "adam")
    layout_space: Callable[[Workload], LayoutSearchSpace]
    render: Callable[[JobEstimate, ModelAndClusterNames], Mapping[str, str]]

    def check_workload(self, name: str, workload: Workload) -> None:
        """Raise `ConfigurationError` if the framework `name` cannot be configured with these training settings."""
        recipe = workload.recipe
        settings: list[tuple[str, str | None, tuple[str, ...]]] = [
            ("dtype", recipe.precision, self.precisions),
            ("tuning", recipe.tuning, self.tunings),
        ]
        if self.framework != EAGER:
            settings.append(("optimizer", recipe.optimizer, self.optimizers))
        unsupported = []
        replacements = []
        for option, value, supported in settings:
            if value not in supported:
                unsupported.append(f"{option}={value}")
                replacements.append(f"{option}={supported[0]}")
        if unsupported:
            raise ConfigurationError(
                "{} cannot write {}, which this workload uses; give it the options {}, or choose another target",
                Option("emit", name),
                " and ".join(unsupported),
                ",".join(replacements),
            )
        if recipe.lora and recipe.lora.quantize_experts:
            raise ConfigurationError(
                "{} cannot write quantize_experts=true: Transformers keeps experts in 16 bits", Option("emit", name)
            )
        lora = recipe.lora
        if self.framework == EAGER and lora and (lora.targets or lora.dropout or lora.modules_to_save):
            raise ConfigurationError(
                "{} cannot write lora_targets, lora_dropout or modules_to_save; give another target",
                Option("emit", name),
            )
        if workload.given_options.get("activation_checkpoint") is not None:
            raise ConfigurationError(
                "{} chooses activation checkpointing itself; remove it from the workload", Option("emit")
            )


def planned_layout(job: JobEstimate) -> CandidateLayout:
    """Return the parallel layout that the planner chose for a third-party training framework."""
    assert job.plan.best.layout is not None, "other frameworks run only parallel layouts"
    return job.plan.best.layout


def count_nodes(job: JobEstimate) -> int:
    """Return the number of nodes to launch on. Raises `ConfigurationError` if they cannot run equally many ranks."""
    ranks = job.plan.best.ranks
    node_size = job.plan.request.cluster.nodes[0].devices_per_node
    if job.plan.request.cluster.name.startswith(("gb200", "gb300")):
        node_size = 4  # the cluster's "node" is an NVLink rack, but each tray of four GPUs is a host
    if ranks > node_size and ranks % node_size:
        raise ConfigurationError(
            "{} needs whole nodes of {} devices; give a multiple as {}", Option("emit"), node_size, Option("workers")
        )
    return math.ceil(ranks / node_size)


def count_layers_per_chunk(job: JobEstimate) -> list[int]:
    """Return the number of transformer layers in each pipeline chunk, as the prediction has split the model."""
    spec = job.plan.best.analytical.spec
    strategy = spec.resolve_strategy(spec.placement(), spec.framework_compute_model)
    split_points = []
    if isinstance(strategy, PipelineOptions):
        split_points = str(strategy.split_points).split("+")
    counts = [0]
    for block in analyze_structure(spec.workload).blocks:
        if block.block.modules[0] in split_points:
            counts.append(0)
        counts[-1] += any(layer.role in ("columns", "experts") for layer in block.template.layers)
    return counts


def torchrun_command(job: JobEstimate) -> list[str]:
    """Return the lines of a `torchrun` command that starts the planned ranks, up to the script name."""
    nodes = count_nodes(job)
    lines = [f"torchrun --nnodes {nodes} --nproc-per-node {job.plan.best.ranks // nodes}"]
    return lines + ([f"--node-rank {NODE_RANK_ARGUMENT}", f"--master-addr {MASTER_ADDR_ARGUMENT}"] if nodes > 1 else [])


def render_launch_script(job: JobEstimate, usage: str, command: Iterable[str]) -> str:
    """Return a shell script that runs the lines of `command` with its own arguments. `$here` is the script's folder."""
    workload = job.plan.request.workload
    paragraphs = [
        f"Planned by geartrain for {workload.name} on {job.hardware}, assuming {describe_training_settings(workload)}.",
        usage,
    ]
    if job.seq_len:
        paragraphs.append(f"The batch and the steps count packed sequences of {job.seq_len} tokens.")
    if count_nodes(job) > 1:
        paragraphs.append("Run it on every node, with NODE_RANK and MASTER_ADDR set.")
    comments = [f"# {line}" for text in paragraphs for line in textwrap.wrap(text, 100, break_on_hyphens=False)]
    # With `exec`, a scheduler's signal reaches the launcher. A shell would exit and leave it running.
    launch = "exec env " + " \\\n  ".join([*command, '"$@"'])
    lines = ["#!/bin/sh", *comments, 'here=$(dirname "$0")', launch]
    return "\n".join(lines) + "\n"
