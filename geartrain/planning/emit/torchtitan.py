"""Write a planned training configuration as a Python recipe for torchtitan 0.4."""

from __future__ import annotations

from dataclasses import replace
from importlib import resources
from itertools import accumulate, pairwise

from geartrain.auto.layout_search.space import LAYOUTS_BY_FRAMEWORK, LayoutSearchSpace
from geartrain.common.errors import ConfigurationError
from geartrain.core.framework import FrameworkSpec
from geartrain.planning.emit.target import (
    LAUNCH_SCRIPT,
    TargetFramework,
    count_layers_per_chunk,
    planned_layout,
    render_launch_script,
    torchrun_command,
)
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.rental_cost import JobEstimate
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.workload.spec import Workload

_MODEL_AND_FLAVOR_BY_PRESET = {
    **{f"llama3.2-{size.lower()}": ("llama3", size) for size in ("1B", "3B")},
    **{f"llama3-{size.lower()}": ("llama3", size) for size in ("8B", "70B", "405B")},
    **{
        f"qwen3-{size.lower()}": ("qwen3", size)
        for size in ("0.6B", "1.7B", "4B", "8B", "14B", "32B", "30B-A3B", "235B-A22B")
    },
    **{f"gpt-oss-{size}": ("gpt_oss", size) for size in ("20b", "120b")},
    "deepseek-v3": ("deepseek_v3", "671B"),
}


def _find_preset_name(workload: Workload) -> str:
    """Identify a model that torchtitan defines by its parameter count, however the user has named it."""
    for name in _MODEL_AND_FLAVOR_BY_PRESET:
        if NAMED_CONFIGS[name].num_parameters == workload.num_parameters:
            return name
    raise ConfigurationError(
        f"torchtitan does not define {workload.name}; it has {', '.join(_MODEL_AND_FLAVOR_BY_PRESET)}"
    )


def _supported_layouts(workload: Workload) -> LayoutSearchSpace:
    preset = _find_preset_name(workload)
    config = NAMED_CONFIGS[preset].config
    # torchtitan never splits an expert over tensor-parallel ranks, as the cost model does.
    axes = ["ep" if "num_experts_per_tok" in config else "tp"]
    if not config.get("tie_word_embeddings"):
        axes.append("pp")
    if preset.startswith(("llama3", "qwen3")):  # the others need attention kernels of their own
        axes.append("cp")
    return replace(LAYOUTS_BY_FRAMEWORK["torchtitan"], axes=tuple(axes))


def _render_recipe_files(job: JobEstimate, names: ModelAndClusterNames) -> dict[str, str]:
    import jinja2  # slow to import

    preset = _find_preset_name(job.plan.request.workload)
    model, flavor = _MODEL_AND_FLAVOR_BY_PRESET[preset]
    template = resources.files(__package__).joinpath("torchtitan.py.jinja").read_text("utf-8")
    recipe = jinja2.Template(template, trim_blocks=True, keep_trailing_newline=True).render(
        model=model,
        flavor=flavor,
        assets=NAMED_CONFIGS[preset].hub_names[-1].rpartition("/")[2],
        layout=planned_layout(job),
        layer_ranges=list(pairwise([0, *accumulate(count_layers_per_chunk(job))])),
        seq_len=job.seq_len,
        steps=job.num_steps,
    )
    command = ['PYTHONPATH="$here${PYTHONPATH:+:$PYTHONPATH}"', *torchrun_command(job)]
    command.append("-m torchtitan.train --module torchtitan_plan --config planned")
    usage = f"Usage: sh {LAUNCH_SCRIPT}, after setting the data, tokenizer and learning rate in torchtitan_plan.py."
    return {"torchtitan_plan.py": recipe, LAUNCH_SCRIPT: render_launch_script(job, usage, command)}


TORCHTITAN_TARGET: TargetFramework = TargetFramework(
    # Release 0.4 compiles the loss and the activations by default, and its selective policy saves every matmul.
    # The recipe's ChunkedLossWrapper never holds all logits.
    framework=FrameworkSpec("torchtitan").with_options(
        fused=("loss", "activation"), chunks_logits=True, selective_checkpoint="save_matmuls"
    ),
    precisions=("bf16_mixed",),
    tunings=("full",),
    layout_space=_supported_layouts,
    render=_render_recipe_files,
)
