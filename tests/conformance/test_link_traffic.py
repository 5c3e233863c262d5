"""The bytes that the kernel counts between real processes equal each exact strategy's formula.

Our own logs cannot show this: they count what a collective should send, and not what the backend does send.
"""

import re
import time
from dataclasses import dataclass, replace
from functools import cache

import pytest
import torch
import torch.distributed as dist
from torch import nn

import geartrain as gt
from geartrain.common.os_features import IS_LINUX
from geartrain.runtime.launch.watchdog.traffic import list_connections
from geartrain.simulator.costs.model import CostModel
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.conformance.cases import SIMULATED, real_engine, strategy_variants, supports_worker_count
from tests.conformance.harness import CLUSTER, StepRunner, predicted_traffic, run, sent_per_step, with_resolved_strategy
from tests.conformance.tasks import WideTask
from tests.graphs import random_graph
from tests.sparse_tasks import random_sparse_data, tiny_spiking_task
from tests.tiers import matrix_case

pytestmark = [
    pytest.mark.extended,
    pytest.mark.multi,
    pytest.mark.xdist_group("link traffic"),
    pytest.mark.skipif(not IS_LINUX, reason="only Linux counts the bytes of a connection"),
]

WORKERS = 4
BATCH = 128
FIRST_STEPS = 2
COUNTED_STEPS = 2
HEADER_BYTES = 300  # for each message; gloo announces it, confirms it, and sends large ones in several parts

IN_CI = (
    "ddp",  # the backend's all-reduce
    "ddp:exchange=all_to_all",
    "peer_to_peer",  # sends and receives
    "dear",  # reduce-scatter and all-gather, in a background task
    "zero2",  # the same, from FSDP
    "one_weird_trick:exchange=broadcast",  # broadcast and reduce, and a reduce-scatter from autograd
)


def exact_variants():
    """Return each exact strategy with its defaults, and its variants that do not cut tensors into tiny messages."""
    texts = list(IN_CI)
    for name in STRATEGY_REGISTRY:
        if name == "switchml":  # it sends UDP, which its own tests count on emulated links
            continue
        for text in (name, *strategy_variants(name)):
            strategy = parse(text)
            has_tiny_messages = re.search(r"(chunk|partition)_size=\d+B", text)
            if strategy.effect == "exact" and supports_worker_count(strategy, WORKERS) and not has_tiny_messages:
                texts.append(text)
    return list(dict.fromkeys(texts))


class Lookups(nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = nn.ModuleList(nn.EmbeddingBag(10, 256) for _ in range(WORKERS))
        self.head = nn.Linear(256, 64)

    def forward(self, indices):
        return self.head(torch.stack([table(indices) for table in self.tables]).sum(0))


def task_for(strategy):
    """Return a task that `strategy` can split, and whose messages are far larger than their headers."""
    match strategy.name:
        case "distgnn":
            return gt.GraphTask(random_graph(nodes=400, edges=1600, features=128), hidden_size=128)
        case "hybridsgd":
            return gt.SparseLinearTask(random_sparse_data(samples=256, features=1000, classes=64))
        case "manycore_snn":
            return tiny_spiking_task(hidden_sizes=(256, 256))
        case "table_wise":
            return gt.Task(
                model=Lookups,
                train_data=list(torch.arange(3 * BATCH).view(BATCH, 3) % 10),
                loss=lambda model, indices: model(indices).square().mean(),
                optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
            )
    return WideTask()


def training(text, steps):
    strategy = parse(text)
    if strategy.name == "hybridsgd":
        strategy = replace(strategy, replicas=strategy.replicas or 2, unroll=1)
    main = StepRunner(strategy, task_for(strategy), steps, BATCH)
    return with_resolved_strategy(main, CLUSTER, WORKERS)


def bytes_so_far(ctx):
    """Return the bytes that this rank has sent and received, once all ranks have got here."""
    dist.barrier(group=ctx.everyone)
    # Sent bytes count once they are acknowledged, which the kernel delays on a connection that has fallen silent.
    while any(connection.awaits_acknowledgment for connection in list_connections()):
        time.sleep(0.01)
    total = sum(connection.num_bytes for connection in list_connections())
    dist.barrier(group=ctx.everyone)
    return total


@dataclass(frozen=True)
class CountBytes:
    """A rank's entry point that runs several trainings, and returns the bytes that it sent and received in each."""

    trainings: dict

    def __call__(self, ctx):
        counts = {}
        for key, main in self.trainings.items():
            before = bytes_so_far(ctx)
            main(ctx)
            counts[key] = bytes_so_far(ctx) - before
        return counts


def services_of(text):
    return tuple(parse(text).roles(WORKERS).services)


@cache
def measure(texts):
    """Return the bytes per step of all ranks together, for strategies that have the same services.

    Each is trained twice, for different lengths. The difference leaves out the start and the final gathering.
    """
    lengths = (FIRST_STEPS, FIRST_STEPS + COUNTED_STEPS)
    main = CountBytes({(text, steps): training(text, steps) for text in texts for steps in lengths})
    results = real_engine().run(main, CLUSTER, workers=WORKERS, services=services_of(texts[0]), seed=0).results
    measured = {}
    for text in texts:
        short, long = (sum(counts[text, steps] for counts in results) for steps in lengths)
        measured[text] = (long - short) / 2 / COUNTED_STEPS  # both ends count a byte
    return measured


def sharing_a_launch(text):
    if text in IN_CI:
        return IN_CI
    if services_of(text):  # a server expects a launch of its own
        return (text,)
    return tuple(other for other in exact_variants() if other not in IN_CI and not services_of(other))


def expected_traffic(text):
    """Return each rank's traffic per step by the strategy's formula or, if it has none, in a simulation."""
    main = training(text, FIRST_STEPS + COUNTED_STEPS)
    if CostModel.of(main.strategy).is_analytical:
        return predicted_traffic(main.strategy, main.task, WORKERS, BATCH)
    return sent_per_step(run(SIMULATED, main, WORKERS), main.steps, skip=FIRST_STEPS)


def extra_bytes_of_gloo_reduce(text):
    """Gloo reduces by a reduce-scatter and a gather. That spares the root's link, but sends 1/W more than a tree."""
    record = run(SIMULATED, training(text, 1), WORKERS)
    return sum(op.nbytes for log in record.logs for op in log.ops if op.kind == "reduce") / WORKERS


@pytest.mark.parametrize("text", [matrix_case(text, in_ci=text in IN_CI) for text in exact_variants()])
def test_kernel_counts_the_predicted_bytes(text):
    traffic = expected_traffic(text)
    payload = sum(rank.nbytes for rank in traffic)
    if text == "one_weird_trick:exchange=broadcast":
        payload += extra_bytes_of_gloo_reduce(text)
    headers = HEADER_BYTES * sum(rank.messages for rank in traffic)
    measured = measure(sharing_a_launch(text))[text]
    assert 0.99 * payload <= measured <= 1.01 * payload + headers
