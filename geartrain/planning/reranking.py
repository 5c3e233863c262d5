"""Simulate the top candidates, since effects that the analytical model omits may reorder them.

Large jobs are simulated with fewer workers (at least two nodes), and the result corrects the full-size estimate.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.common.errors import GeartrainError
from geartrain.core.strategy_parser import replace_options
from geartrain.planning import search_space
from geartrain.planning.predictor import Predictor
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.simulated import simulate

MAX_SIMULATED_RANKS = 64
"""Maximum number of workers to simulate."""

MAX_SIMULATED_MESSAGES = 50_000
"""Messages per step above which a job is scaled down before simulation, though not below two nodes.

Simulating this many takes about ten seconds.
"""

NUM_SIMULATED_STEPS = 2
"""Number of simulated steps, including one warm-up step."""


def rerank_by_simulation(ranked: Sequence[PlanCandidate], predict: Predictor) -> list[PlanCandidate]:
    """Refine the step times of the first few configurations in `ranked` by simulation, and sort them again.

    The others follow unchanged.
    """
    top = list[PlanCandidate]()
    for candidate in ranked:
        if sum(earlier.simulated is not None for earlier in top) == predict.request.num_simulated:
            break
        top.append(_simulate_candidate(candidate, predict))
    return [*sorted(top, key=lambda candidate: candidate.ranking_score), *ranked[len(top) :]]


def _simulate_candidate(candidate: PlanCandidate, predict: Predictor) -> PlanCandidate:
    analytical = _shrink_for_simulation(candidate, predict)
    spec = analytical.spec
    predict.progress(f"{candidate.strategy} with {spec.ranks} worker(s), simulated")
    try:
        simulated = simulate(spec, steps=NUM_SIMULATED_STEPS)
    except GeartrainError as error:
        predict.record_rejection(f"simulation of {candidate.strategy}", str(error).splitlines()[0])
        return candidate
    return replace(candidate, simulated=simulated, simulated_time_ratio=simulated.step_time / analytical.step_time)


def _shrink_for_simulation(candidate: PlanCandidate, predict: Predictor) -> Prediction:
    """Halve the micro-batches, then the workers, until the candidate is small enough to simulate.

    Micro-batches go first because they are identical. Returns the analytical prediction at the reduced size.
    """
    min_ranks = min(candidate.ranks, 2 * candidate.analytical.spec.cluster.nodes[0].devices_per_node)
    analytical = candidate.analytical
    num_microbatches = search_space.accumulation_steps(candidate.strategy) or 1
    while num_microbatches % 2 == 0 and _has_too_many_messages(analytical):
        num_microbatches //= 2
        reduced_strategy = replace_options(candidate.strategy, num_microbatches=num_microbatches)
        smaller = predict(reduced_strategy, candidate.ranks, analytical.spec.batch // 2)
        if smaller is None:
            break
        analytical = smaller
    ranks = candidate.ranks
    batch = analytical.spec.batch
    strategy = analytical.spec.strategy
    while ranks // 2 >= min_ranks and (ranks > MAX_SIMULATED_RANKS or _has_too_many_messages(analytical)):
        ranks //= 2
        smaller = predict(strategy, ranks, batch * ranks // candidate.ranks)
        if smaller is None:
            break
        analytical = smaller
    return analytical


def _has_too_many_messages(analytical: Prediction) -> bool:
    return analytical.messages_per_rank * analytical.spec.ranks > MAX_SIMULATED_MESSAGES
