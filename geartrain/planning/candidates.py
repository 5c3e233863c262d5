"""The planner's candidates for `compare --search`."""

from __future__ import annotations

from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.core.framework import EAGER
from geartrain.core.strategy import Strategy
from geartrain.planning.plan_job import framework_layouts
from geartrain.planning.predictor import Predictor
from geartrain.planning.types import PlanRequest
from geartrain.simulator.prediction.run_spec import RunSpec

_NUM_MESHES = 2


def best_layouts(spec: RunSpec) -> list[Strategy]:
    """Return the fastest layouts for geartrain's own trainer on up to two device meshes, best first.

    One of them may be plain `ddp`. The list is empty if nothing fits. The strategy and framework of `spec` are ignored.
    """
    request = PlanRequest(
        workload=spec.workload,
        cluster=spec.cluster,
        ranks=spec.ranks,
        batch=spec.batch,
        compute_model=spec.compute_model,
        layout_space=framework_layouts(EAGER.name, spec.workload, emit=None),
    )
    strategies = []
    for candidate in MeshSearch(Predictor(request), spec.ranks, spec.batch).run(_NUM_MESHES):
        assert candidate.layout is not None
        strategies.append(candidate.layout.to_preset_strategy())
    return strategies
