"""Searches all the layouts that a run's framework and model allow, on all of its workers."""

from __future__ import annotations

from dataclasses import replace

from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.auto.layout_search.space import LAYOUTS_BY_FRAMEWORK, LayoutSearchSpace
from geartrain.core.strategy import Strategy
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.settings import TRAINER_FRAMEWORKS


def fastest_layouts(spec: RunSpec, count: int) -> list[Strategy]:
    """Return the fastest layouts on up to `count` device meshes, best first. The strategy of `spec` is ignored.

    One of them may be plain `ddp`. The list is empty if nothing fits.
    """
    search = MeshSearch(LayoutPredictor(layout_request(spec)), spec.ranks, spec.batch)
    return [found.layout.to_preset_strategy() for found in search.run(count)]


def layout_request(spec: RunSpec) -> LayoutRequest:
    """Return the search for the job and the framework of `spec`."""
    return LayoutRequest(
        workload=spec.workload,
        cluster=spec.cluster,
        compute_model=spec.compute_model,
        framework=spec.framework,
        layout_space=_allowed_layouts(spec),
    )


def _allowed_layouts(spec: RunSpec) -> LayoutSearchSpace:
    profile = spec.framework_profile
    recipe = spec.workload.recipe
    space = LAYOUTS_BY_FRAMEWORK.get(profile.name, LayoutSearchSpace())
    if profile.is_eager and recipe.tuning == "qlora":  # geartrain's trainer keeps quantized weights whole on a device
        space = replace(space, axes=(), shards_state=False, supports=lambda layout: not layout.cpu_offload)
    if profile.name == "transformers" and (not recipe.trainer_can_shard or recipe.optimizer == "adamw8bit"):
        space = replace(space, shards_state=False)
    if profile.name in TRAINER_FRAMEWORKS and not recipe.trainer_can_checkpoint:
        space = replace(space, checkpoints=("none",))
    if spec.workload.given_options.get("activation_checkpoint") is not None:  # the trace already has the user's choice
        space = replace(space, checkpoints=("none",))
    if recipe.is_contrastive:  # micro-batches would change the loss
        axes = tuple(axis for axis in space.axes if axis != "pp")
        space = replace(space, axes=axes, microbatches=False)
    return space
