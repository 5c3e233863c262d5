"""The cost of the model that each newly sampled client downloads."""

from __future__ import annotations

from dataclasses import replace

from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.transfer_times import TransferSpec, transfer_time
from geartrain.simulator.step_cost import Cost, Traffic
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.trainer.loop.rounds import downloads_from_peers


def with_model_downloads(cost: Cost, strategy: Strategy, workload: Workload, placement: Placement) -> Cost:
    """Return the cost of a step if each round draws new clients, given its `cost` with the same clients.

    The workers of a parameter server download the model in any case, so their cost stays the same.
    """
    workers = placement.num_workers
    period = strategy.steps_per_period
    model_bytes = workload.num_parameters * workload.element_size
    if downloads_from_peers(strategy, workers):
        ring = [(rank, (rank + 1) % workers, model_bytes) for rank in range(workers)]
        return _with_transfers(cost, ring, placement, period)
    if not isinstance(strategy, LocalSGD) or strategy.exchange != "server":
        return cost

    server = workers
    model_bytes = max(model_bytes, 4 * workload.num_parameters)  # the shared model is float32 or wider
    if not cost.sent[server].messages:  # a single worker, which would not use the server without sampling
        cost = _with_transfers(cost, [(0, server, model_bytes)], placement, period)
        cost = _with_transfers(cost, [(server, 0, model_bytes)], placement, period)
        return replace(cost, notes=(*cost.notes, "one client per round: its upload counts as uncompressed"))

    # The model replaces a compressed reply, so the messages and their latency stay the same.
    reply_bytes = round(cost.sent[server].nbytes * period / workers)
    if strategy.exchange_options.exchange_parts.codec.needs_summed_payload:
        model_bytes += reply_bytes
    if not 0 < reply_bytes < model_bytes:
        return cost
    reply_time = transfer_time(placement, [(server, rank, reply_bytes) for rank in range(workers)])
    model_time = transfer_time(placement, [(server, rank, model_bytes) for rank in range(workers)])
    server_traffic = Traffic(nbytes=workers * model_bytes / period, messages=cost.sent[server].messages)
    return replace(
        cost,
        exposed_communication=cost.exposed_communication + (model_time - reply_time) / period,
        sent=(*cost.sent[:server], server_traffic),
    )


def _with_transfers(cost: Cost, transfers: list[TransferSpec], placement: Placement, period: int) -> Cost:
    """Add messages that are sent together once in `period` steps, while no worker computes."""
    sent = list(cost.sent)
    for source, _, nbytes in transfers:
        sent[source] += Traffic(nbytes=nbytes, messages=1).amortized(period)
    seconds = transfer_time(placement, transfers) / period
    return replace(cost, exposed_communication=cost.exposed_communication + seconds, sent=tuple(sent))
