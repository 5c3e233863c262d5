"""How batch, workers and servers of a plan were found, and what a reader must know of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from geartrain.analysis.planner import lemmas
from geartrain.analysis.planner.ask import AS_GIVEN, Candidate
from geartrain.analysis.planner.batch import BatchPlan, reference, sizes, tightest
from geartrain.analysis.planner.convolutions import conv_choices, convolutions
from geartrain.analysis.planner.knapsack import choose
from geartrain.analysis.planner.predictor import Predictor
from geartrain.analysis.planner.space import accumulation_steps
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.table import number
from geartrain.common.errors import PlacementError
from geartrain.common.units import format_rate, format_size, format_time
from geartrain.perf.cluster.placement import Placement
from geartrain.strategies import parse

_OFF = 0.02
"""Relative difference of simulation and closed form that is told."""


def overhead(prediction: Prediction) -> float:
    """R of lemma 1: what a step has beside computing, over the computing of all workers by one.

    R = T_O / T_C,    T_O = step - compute,    T_C = workers * compute
    """
    rest = prediction.step_time - prediction.compute
    return rest / (prediction.question.ranks * prediction.compute)


def servers(predict: Predictor, ranks: int, batch: int, checkpointing: str = AS_GIVEN) -> int | None:
    """Lemma 2's number of servers, whose pushes and pulls hide behind computing; None where none do."""
    alone = predict(reference(ranks), ranks, batch, checkpointing)
    if alone is None:
        return None
    size = predict.ask.workload.gradient_bytes
    return lemmas.servers_for(size, ranks, _server_rate(predict, ranks), alone.compute)


def _server_rate(predict: Predictor, ranks: int) -> float:
    """Bytes per second of a server's wire: on a node of its own, or, where there is none, of the last worker's."""
    strategy = parse("parameter_server")
    try:
        place = Placement(predict.ask.cluster, ranks, strategy.roles(ranks).services)
    except PlacementError:
        place = Placement(predict.ask.cluster, ranks)
    return place.rate(0, place.num_ranks - 1)


def notes(predict: Predictor, best: Candidate, most: Candidate, tried: Sequence[BatchPlan]) -> Iterator[str]:
    """All of them, in the order of the search.

    Args:
        most: the best with all workers.
        tried: batches with as many workers as the best has.
    """
    yield from _batch(predict, best, tried)
    yield from _convolutions(best)
    yield from _workers(best, most)
    yield from _servers(predict, best)
    yield from _learning(predict, best)
    yield from _simulation(best)
    yield from dict.fromkeys(best.closed.notes)


def _batch(predict: Predictor, best: Candidate, tried: Sequence[BatchPlan]) -> Iterator[str]:
    memory = tightest(best.closed)
    room = f"{format_size(memory.total)} of {format_size(memory.limit)}" if memory.limit else format_size(memory.total)
    each = f"batch: {best.closed.question.shares} for each worker need {room}"
    if predict.ask.batch is not None:
        yield f"{each}; the global batch was given"
        return
    larger = next((one for one in tried if one.batch > best.batch), None)
    if larger is not None:
        again = f" with activation_checkpoint={larger.checkpointing}" if larger.checkpointing else ""
        yield f"{each}; {larger.samples}{again} fit too, with little or no gain in throughput"
        return
    size = next((size for size in sizes() if size * best.ranks > best.batch), None)
    over = predict(best.strategy, best.ranks, size * best.ranks, best.checkpointing) if size else None
    yield f"{each}; {size} do not fit ({format_size(tightest(over).total)})" if over else f"{each}; more were not tried"


def _convolutions(best: Candidate) -> Iterator[str]:
    """What the memory that is left could be used for."""
    question, memory = best.closed.question, tightest(best.closed)
    layers = list(convolutions(question.workload, -(-best.batch // best.ranks)))
    if not layers or memory.limit is None:
        return
    device = question.place().device(memory.rank)
    chosen = choose([conv_choices(one, device, question.model) for one in layers], memory.limit - memory.total)
    plain = sum(conv_choices(one, device, question.model)[0].seconds for one in layers)
    if chosen is None or not chosen.memory:
        return
    counts = Counter(choice.name for choice in chosen.choices)
    told = ", ".join(f"{name} {count}" for name, count in counts.most_common())
    yield (
        f"convolutions: faster algorithms fit into free memory ({told}; {format_size(chosen.memory)}), saving "
        f"up to {format_time(plain - chosen.seconds)} in forward; an estimate, not included in the times here"
    )


def _workers(best: Candidate, most: Candidate) -> Iterator[str]:
    if best.ranks < most.ranks:
        yield (
            f"workers: {best.ranks} of {most.ranks}; with all of them {most.strategy} is best, at "
            f"{most.closed.efficiency:.0%} efficiency "
            f"and {number(most.closed.throughput)} samples per second instead of {number(best.closed.throughput)}"
        )
    if best.ranks == 1:
        return
    share = overhead(best.closed)
    told = f"workers: {best.closed.efficiency:.0%} efficiency with {best.ranks}"
    if share > 0:
        twice = lemmas.efficiency(2 * best.ranks, share) / lemmas.efficiency(best.ranks, share)
        told += (
            f"; twice as many on the same batch would have {twice:.0%} of that efficiency (lemma 1, R = {share:.2g})"
        )
    yield told


def _servers(predict: Predictor, best: Candidate) -> Iterator[str]:
    if best.ranks == 1:
        return
    count = servers(predict, best.ranks, best.batch, best.checkpointing)
    if count is None:
        return
    size, rate = predict.ask.workload.gradient_bytes, _server_rate(predict, best.ranks)
    more = "; more than there are workers: the network is too slow for servers" if count > best.ranks else ""
    yield (
        f"servers: hiding the traffic of {best.ranks} workers ({format_size(size)} each way) behind "
        f"{format_time(best.closed.compute)} of compute takes {count} servers at {format_rate(rate)} (lemma 2){more}"
    )


def _learning(predict: Predictor, best: Candidate) -> Iterator[str]:
    if best.steps_factor != 1.0 or predict.ask.statistics:
        assert predict.ask.statistics is not None, "a factor is measured"
        yield f"learning: {predict.ask.statistics.origin}"
    if predict.ask.batch is None:
        yield "learning: the plan ignores how the batch size changes the number of steps; set it with --batch"


def _simulation(best: Candidate) -> Iterator[str]:
    if best.confirmed is None:
        return
    if not best.whole:
        messages, some = best.closed.messages_per_rank * best.ranks, best.confirmed.question
        passes = [accumulation_steps(strategy) or 1 for strategy in (some.strategy, best.strategy)]
        fewer = f", and {passes[0]} of {passes[1]} passes" if passes[0] < passes[1] else ""
        yield (
            f"simulated with {some.ranks} of {best.ranks} workers{fewer}: a full step has {messages:,.0f} "
            "messages. The command below simulates all of them, which may take long; `geartrain predict` with the same "
            "arguments takes seconds"
        )
    if abs(best.correction - 1) > _OFF:
        yield f"simulation: a step takes {best.correction:.3g} times as long as the analytical model predicts"
