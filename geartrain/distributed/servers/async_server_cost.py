"""The closed form of a step with one server that never waits for all, see `geartrain.distributed.servers.async_server`.

For W workers, M bytes of parameters, t_c seconds for a gradient and t_apply for an update with K gradients and the
copies of the replies:

    alone   = t_c + push + t_apply + pull                             K messages at once in push and in pull
    wire    = W M / B                                                 the busiest link of all pushes, or of all pulls
    serving = (W / K) t_apply,  + W M / B where replies are blocking
    step    = max(alone, wire, serving);   updates per second = W / (K step)

Bytes in flight are exposed communication: push, pull, and what the busiest link adds to them. The rest is waiting: for
the server's updates and in its queue. For workers alike.

Where workers take some steps between two pushes, t_c is what all of them compute, and a step the mean of such a round.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import Flow
from geartrain.distributed.servers.async_server import Serving, one_server
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ComputeModel, Work
from geartrain.perf.step_cost import Cost, Traffic
from geartrain.perf.workload.spec import Workload


@dataclass(frozen=True, kw_only=True)
class Round:
    """From a push to the next one.

    Attributes:
        pushing: the workers that speak with the server; None: all.
        steps: of each worker.
        updating: seconds of a worker's own optimizer in a step.
        preparing: seconds in which a push is made.
    """

    pushing: Sequence[int] | None = None
    steps: int = 1
    updating: float = 0.0
    preparing: float = 0.0


_EACH_STEP = Round()


def serving_cost(
    serving: Serving,
    updating: float,
    workload: Workload,
    place: Placement,
    batch: int,
    model: ComputeModel,
    *,
    state: int,
    past: int = 0,
    every: Round = _EACH_STEP,
) -> Cost:
    """See the module.

    Args:
        updating: seconds of the server's optimizer.
        state: bytes of its state.
        past: models that a worker keeps beside its own.
        every: what lies between two pushes.
    """
    cost_terms.check_services(place, one_server().services, "an asynchronous server")
    compute = cost_terms.slowest(workload, place, batch, model)
    gather, nbytes, server = serving.gather, workload.gradient_bytes, place.num_workers
    pushing = range(place.num_workers) if every.pushing is None else every.pushing
    pushes = [(worker, server, nbytes) for worker in pushing]
    pulls = [(server, worker, nbytes) for worker in pushing]
    push, pull = (cost_terms.transfer_time(place, _farthest(place, flows, gather)) for flows in (pushes, pulls))
    apply = updating + _moving(serving, workload, place, model)
    computing = every.steps * (compute.gradient + every.updating) + every.preparing
    alone = computing + push + apply + pull
    wire = max(_busy(place, pushes), _busy(place, pulls))
    busy = len(pushing) / gather * apply + (_busy(place, pulls) if serving.blocking else 0.0)
    return Cost(
        compute=computing / every.steps,
        exposed_communication=(push + pull + max(0.0, wire - alone)) / every.steps,
        wait=(apply + max(0.0, busy - max(alone, wire))) / every.steps,
        sent=tuple(
            Traffic(nbytes=count * nbytes, messages=count).per(every.steps)
            for count in [*(int(worker in pushing) for worker in range(server)), len(pushing)]
        ),
        memory=cost_terms.worker_memory(
            workload, compute.samples, optimizer=0.0, gradients="moved", past=past * nbytes
        ),
        services=(_server_memory(serving, workload, server, state),),
        notes=_notes(serving, server),
    )


def _server_memory(serving: Serving, workload: Workload, workers: int, state: int) -> dict[str, int]:
    """A gradient of each worker and one for the update; replies are copies, or the model itself."""
    nbytes = workload.gradient_bytes
    replies = 0 if serving.blocking else workers * nbytes
    return cost_terms.server_memory(workload, nbytes, gradients=(1 + workers) * nbytes, state=state, replies=replies)


def _notes(serving: Serving, workers: int) -> tuple[str, ...]:
    notes = []
    if 1 < serving.gather < workers:
        notes.append("an estimate: who meets whom in an update depends on the workers' speeds")
    if serving.max_staleness is not None and serving.late == "block":
        notes.append("without what workers wait to keep the bound on staleness")
    return tuple(notes)


def _farthest(place: Placement, flows: list[Flow], count: int) -> list[Flow]:
    """The messages that take longest by themselves."""
    return sorted(flows, key=lambda flow: cost_terms.transfer_time(place, [flow]), reverse=True)[:count]


def _busy(place: Placement, flows: Iterable[Flow]) -> float:
    """Seconds in which the busiest link is busy."""
    load: dict[int, int] = defaultdict(int)
    for source, target, nbytes in flows:
        for link in place.route(source, target).links:
            load[link] += nbytes
    return max((nbytes / place.links[link].capacity for link, nbytes in load.items()), default=0.0)


def _moving(serving: Serving, workload: Workload, place: Placement, model: ComputeModel) -> float:
    """Seconds in which the server gathers gradients and copies replies."""
    server, numel = place.num_workers, workload.num_parameters
    copies = 1 + (0 if serving.blocking else serving.gather)
    copy = Work("copy", 0.0, 2 * workload.gradient_bytes, workload.dtype)
    adding = (serving.gather - 1) * cost_terms.reduce_time(place, server, numel, workload, model)
    return copies * cost_terms.work_time(copy, place, server, model) + adding
