"""A prediction by simulation: the strategy itself goes through its motions on shapes, under the virtual clock."""

from __future__ import annotations

from functools import lru_cache

from geartrain.analysis.predict import derived
from geartrain.analysis.predict.closed import cost_of, efficiency
from geartrain.analysis.predict.memory import rank_memory
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.question import Question
from geartrain.common.errors import StrategyError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.workload_task import WorkloadTask
from geartrain.perf.trace.log import RunRecord
from geartrain.perf.trace.means import WARM_UP, busiest, mean_step
from geartrain.perf.trace.split import split
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.strategy import check_shapes
from geartrain.training.trainer import Training


def simulate(question: Question, steps: int = 3) -> Prediction:
    """What a step takes, simulated on shapes; StrategyError where shapes do not say what a strategy sends.

    Memory is the closed form's: there are no tensors that could be measured.

    Args:
        steps: the first warms up; more where a strategy repeats itself only after more.
    """
    check_shapes(question.strategy)
    if question.strategy.needs.modules:
        raise StrategyError(
            f"{question.strategy.name} splits a model into modules, and here are only the shapes of its tensors.\n"
            "  leave --simulate out: its analytical model goes through the plan event by event; or compare a --task"
        )
    place = question.place()
    first = WARM_UP + question.strategy.settles_after
    record = run_shapes(question, first + _whole_cycles(steps - WARM_UP, question.strategy.cycle))
    parts = split(record)
    mean = mean_step(parts, first)
    assert mean is not None, "a run that came to its end has steps"
    cost = cost_of(question, place)
    memory = rank_memory(cost, place)
    more = derived.beside(question, place, mean.hidden_communication)
    compute, step_time = mean.compute + more, mean.step_time + more
    joules, notes = derived.energy(place, step_time, compute, mean.exposed_communication)
    waits = ("the simulation has the bubble in its wait",) if cost.bubble else ()
    return Prediction(
        question=question,
        how="simulated",
        step_time=step_time,
        compute=compute - mean.codec,
        exposed_communication=mean.exposed_communication,
        wait=mean.wait,
        bubble=0.0,
        codec=mean.codec,
        hidden_communication=mean.hidden_communication,
        bytes_per_rank=mean.bytes_sent,
        messages_per_rank=mean.messages,
        busiest=busiest(record, parts, first),
        memory=memory,
        fits=all(one.fits for one in memory),
        throughput=question.batch / step_time,
        mfu=derived.mfu(question, place, step_time),
        efficiency=efficiency(question, step_time),
        energy=joules,
        price=derived.price(place, step_time),
        notes=(*cost.notes, *derived.dealt(question, place), *notes, *waits),
    )


def run_shapes(question: Question, steps: int) -> RunRecord:
    """The record of a run on shapes alone."""
    place = question.place()
    given = (question.workload, place, question.batch, question.model)
    training = Training(
        strategy=question.strategy.planned(*given),
        task=_task(question.workload),
        steps=steps,
        batch=question.batch,
        evaluate=False,
        speeds=place.speeds,
    )
    training.check(question.ranks)
    engine = SimulatedEngine(question.model)
    return engine.run(training, question.cluster, workers=question.ranks, services=question.services, meta=True)


@lru_cache(maxsize=8)
def _task(workload: Workload) -> WorkloadTask:
    """One stand-in for each workload: the walks through its layers are recorded once."""
    return WorkloadTask(workload)


def _whole_cycles(steps: int, cycle: int) -> int:
    """At least so many steps, and one."""
    return cycle * max(1, -(-steps // cycle))
