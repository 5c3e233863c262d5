"""The best few candidates, simulated: what a closed form leaves out may change their order.

Of many workers fewer are simulated, two nodes at least, and the closed form of all is corrected by what that shows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.analysis.planner import space
from geartrain.analysis.planner.ask import Candidate
from geartrain.analysis.planner.predictor import Predictor, Told
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.simulated import simulate
from geartrain.common.errors import GeartrainError

MOST_RANKS = 64
"""Workers that are simulated at most."""

MOST_MESSAGES = 50_000
"""Messages in a step that are simulated at most, unless two nodes send more: some ten seconds for each candidate."""

STEPS = 2
"""The first warms up."""


def confirmed(ranked: Sequence[Candidate], predict: Predictor, told: Told) -> list[Candidate]:
    """The candidates in their new order; those that were not simulated follow those that were.

    Args:
        ranked: the best first.
    """
    few = list[Candidate]()
    for one in ranked:
        if sum(before.confirmed is not None for before in few) == predict.ask.confirm:
            break
        few.append(_confirmed(one, predict, told))
    return [*sorted(few, key=lambda one: one.score), *ranked[len(few) :]]


def _confirmed(one: Candidate, predict: Predictor, told: Told) -> Candidate:
    form = _smaller(one, predict)
    question = form.question
    told(f"{one.strategy} with {question.ranks} worker(s), simulated")
    try:
        found = simulate(question, steps=STEPS)
    except GeartrainError as error:
        predict.reject(f"simulation of {one.strategy}", str(error).splitlines()[0])
        return one
    return replace(one, confirmed=found, correction=found.step_time / form.step_time)


def _smaller(one: Candidate, predict: Predictor) -> Prediction:
    """The closed form of all passes and workers, of half of them, of a quarter, ...: the first that can be simulated.

    Passes are alike, so they are left out first.
    """
    least = min(one.ranks, 2 * one.closed.question.cluster.nodes[0].devices_per_node)
    form, passes = one.closed, space.accumulation_steps(one.strategy) or 1
    while passes % 2 == 0 and _is_long(form):
        passes //= 2
        fewer = space.with_settings(one.strategy, {"num_microbatches": str(passes)})
        smaller = predict(fewer, one.ranks, form.question.batch // 2, one.checkpointing)
        if smaller is None:
            break
        form = smaller
    ranks, batch, strategy = one.ranks, form.question.batch, form.question.strategy
    while ranks // 2 >= least and (ranks > MOST_RANKS or _is_long(form)):
        ranks //= 2
        smaller = predict(strategy, ranks, batch * ranks // one.ranks, one.checkpointing)
        if smaller is None:
            break
        form = smaller
    return form


def _is_long(form: Prediction) -> bool:
    return form.messages_per_rank * form.question.ranks > MOST_MESSAGES
