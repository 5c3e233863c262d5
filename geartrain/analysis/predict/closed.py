"""A prediction by closed form: the strategy's own account of a step, and what follows from it."""

from __future__ import annotations

from geartrain.analysis.predict import derived
from geartrain.analysis.predict.memory import rank_memory
from geartrain.analysis.predict.on_shapes import cost_on_shapes
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.question import Question
from geartrain.common.errors import ConfigurationError
from geartrain.perf.cluster.batch_split import equal
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.contention import contention
from geartrain.perf.step_cost import Cost
from geartrain.strategies import parse
from geartrain.training.core.strategy import check_samples


def predict(question: Question) -> Prediction:
    """What a step takes, by closed form; a ConfigurationError says why it cannot be."""
    place = question.place()
    cost = cost_of(question, place)
    more = derived.beside(question, place, cost.hidden_communication)
    compute, step_time = cost.compute + more, cost.step_time + more
    if step_time <= 0:
        raise ConfigurationError(f"a step of {question} takes no time by {question.model}; give another --compute")
    joules, notes = derived.energy(place, step_time, compute + cost.codec, cost.exposed_communication)
    memory = rank_memory(cost, place)
    workers = cost.sent[: place.num_workers]
    return Prediction(
        question=question,
        how="analytical model" if question.strategy.has_closed_form else "simulated",
        step_time=step_time,
        compute=compute,
        exposed_communication=cost.exposed_communication,
        wait=cost.wait,
        bubble=cost.bubble,
        codec=cost.codec,
        hidden_communication=cost.hidden_communication,
        bytes_per_rank=sum(traffic.nbytes for traffic in workers) / len(workers),
        messages_per_rank=sum(traffic.messages for traffic in workers) / len(workers),
        busiest=max(traffic.nbytes for traffic in cost.sent),
        memory=memory,
        fits=all(one.fits for one in memory),
        throughput=question.batch / step_time,
        mfu=derived.mfu(question, place, step_time),
        efficiency=efficiency(question, step_time),
        energy=joules,
        price=derived.price(place, step_time),
        notes=(*cost.notes, *derived.dealt(question, place), *notes),
    )


def cost_of(question: Question, place: Placement) -> Cost:
    """The strategy's own account of a step, with all decided that depends on the model and the cluster.

    Where it has none, some steps are simulated.
    """
    given = (question.workload, place, question.batch, contention(question.model, place))
    strategy = question.strategy.planned(*given)
    check_samples(strategy, question.ranks, question.batch)  # a plan may make more copies of the model
    return strategy.cost(*given) if strategy.has_closed_form else cost_on_shapes(strategy, *given)


def efficiency(question: Question, step_time: float) -> float:
    """Throughput per worker over that of one worker alone with its share of the batch."""
    samples = equal(question.batch, question.ranks, 0)
    single = parse("single").cost(question.workload, Placement(question.cluster, 1), samples, question.model)
    alone = single.step_time + question.model.loop
    return (question.batch / step_time / question.ranks) / (samples / alone)
