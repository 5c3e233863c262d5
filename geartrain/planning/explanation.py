"""Notes that explain a plan's worker count and server count, and its caveats."""

from __future__ import annotations

from collections.abc import Iterator

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.common.errors import PlacementError
from geartrain.common.number_format import format_duration, format_number
from geartrain.common.units import format_bandwidth, format_size
from geartrain.planning import scaling_bounds
from geartrain.planning.batch_size import strategy_for_batch_search
from geartrain.planning.predictor import Predictor
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.strategies import parse


def overhead_to_compute_ratio(prediction: Prediction) -> float:
    """Return a step's non-compute time divided by the total compute time of all workers.

    This is the serial-to-parallel ratio in Amdahl's law: (step - compute) / (workers * compute).
    """
    rest = prediction.step_time - prediction.compute
    return rest / (prediction.spec.ranks * prediction.compute)


def required_servers(predict: Predictor, ranks: int, batch: int) -> int | None:
    """Return the number of parameter servers needed to overlap all pushes and pulls with compute, or None."""
    baseline = predict(strategy_for_batch_search(ranks), ranks, batch)
    if baseline is None:
        return None
    size = predict.request.workload.gradient_bytes
    return scaling_bounds.min_parameter_servers(size, ranks, _server_bandwidth(predict, ranks), baseline.compute)


def _server_bandwidth(predict: Predictor, ranks: int) -> float:
    """Return the bytes per second to a dedicated server, or to the last worker if no node is free."""
    strategy = parse("parameter_server")
    try:
        placement = Placement(predict.request.cluster, ranks, strategy.roles(ranks).services)
    except PlacementError:
        placement = Placement(predict.request.cluster, ranks)
    return placement.bandwidth(0, placement.num_ranks - 1)


def plan_notes(predict: Predictor, best: PlanCandidate, best_with_all: PlanCandidate) -> Iterator[str]:
    """Yield sentences on the numbers of workers and servers, then caveats. `best_with_all` uses all workers."""
    yield from _explain_worker_count(best, best_with_all)
    yield from _explain_server_count(predict, best)
    if predict.gathers_for_update(best.strategy, best.ranks):
        yield "Muon gathers each matrix for its update. The step time leaves that out, so training will be slower."
    yield from dict.fromkeys(best.analytical.notes)


def _explain_worker_count(best: PlanCandidate, best_with_all: PlanCandidate) -> Iterator[str]:
    if best.ranks < best_with_all.ranks:
        yield (
            f"workers: {best.ranks} of {best_with_all.ranks}; with all of them {best_with_all.strategy} is best, at "
            f"{best_with_all.analytical.efficiency:.0%} efficiency "
            f"and {format_number(best_with_all.analytical.throughput)} samples "
            f"per second instead of {format_number(best.analytical.throughput)}"
        )
    if best.ranks > 1:
        yield f"workers: {best.analytical.efficiency:.0%} efficiency with {best.ranks}"


def _explain_server_count(predict: Predictor, best: PlanCandidate) -> Iterator[str]:
    if best.ranks == 1 or best.layout or best.found_by or predict.request.layouts_only:
        return
    count = required_servers(predict, best.ranks, best.batch)
    if count is None:
        return
    size = predict.request.workload.gradient_bytes
    bandwidth = _server_bandwidth(predict, best.ranks)
    warning = "; more than there are workers: the network is too slow for servers" if count > best.ranks else ""
    yield (
        f"servers: hiding the traffic of {best.ranks} workers ({format_size(size)} each way) behind "
        f"{format_duration(best.analytical.compute)} of compute takes {count} "
        f"servers at {format_bandwidth(bandwidth)}{warning}"
    )
