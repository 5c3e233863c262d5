"""The frameworks that `geartrain plan --emit` can write config files for."""

from __future__ import annotations

from collections.abc import Mapping

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.planning.emit.hf_trainer import ACCELERATE_TARGET, DEEPSPEED_TARGET
from geartrain.planning.emit.megatron import MEGATRON_TARGET
from geartrain.planning.emit.target import TargetFramework
from geartrain.planning.emit.torchtitan import TORCHTITAN_TARGET
from geartrain.planning.emit.train_command import GEARTRAIN_TARGET
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.settings import TRAINER_FRAMEWORKS
from geartrain.simulator.graph.framework_profiles import load_framework

EMIT_TARGETS: Mapping[str, TargetFramework] = {
    "geartrain": GEARTRAIN_TARGET,
    "torchtitan": TORCHTITAN_TARGET,
    "deepspeed": DEEPSPEED_TARGET,
    "accelerate": ACCELERATE_TARGET,
    "megatron": MEGATRON_TARGET,
}


def framework_for_target(emit: str, framework: FrameworkSpec | None) -> FrameworkSpec:
    """Return the performance model of the framework that `emit` names, with the timing options of `framework`.

    Raises:
        ConfigurationError: If the target is unknown, or `framework` asks for kernels that the files would not select.
    """
    if emit not in EMIT_TARGETS:
        raise UnknownNameError(f"target of {Option('emit')}", emit, EMIT_TARGETS)
    own = EMIT_TARGETS[emit].framework
    if framework is None:
        return own
    merged = FrameworkSpec(own.name, own.options.merged(framework.options))
    writable = [own]
    if own.name in TRAINER_FRAMEWORKS:
        writable.append(own.with_options(fused=("loss",)))
    is_same_framework = load_framework(framework).name == load_framework(own).name
    if not is_same_framework or load_framework(merged) not in map(load_framework, writable):
        raise ConfigurationError(
            "{} writes files for {}, not for {}\n  leave out {}, or change only its timing, such as time_scale",
            Option("emit", emit),
            str(own),
            str(framework),
            Option("framework"),
        )
    return merged


def render_config_files(emit: str | None, job: JobEstimate, names: ModelAndClusterNames) -> Mapping[str, str]:
    """Return the files for the target `emit`. Without one, return the Trainer's if they can express the plan."""
    if emit:
        return EMIT_TARGETS[emit].render(job, names)
    request = job.plan.request
    emit = "deepspeed" if request.framework_profile.name == "deepspeed" else "accelerate"
    try:
        framework_for_target(emit, request.framework or EAGER)
        EMIT_TARGETS[emit].check_workload(emit, request.workload)
        return EMIT_TARGETS[emit].render(job, names)
    except ConfigurationError:  # naming the target shows the reason
        return {}
