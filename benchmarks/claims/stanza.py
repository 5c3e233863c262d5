"""Simulated step times of Stanza and five other strategies, for three CNNs on eight V100 GPUs at 10 Gbit/s.

The runs are timing-only and deterministic, so they need no seeds.
"""

from __future__ import annotations

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from geartrain.models.workloads import get_workload
from geartrain.perf.cluster import Placement
from geartrain.perf.cluster.files import load_cluster
from geartrain.strategies import parse

GLOBAL_BATCH_SIZES = {"alexnet": 7 * 128, "vgg16": 7 * 64, "resnet50": 7 * 64}
UNTUNED = ("parameter_server", "one_weird_trick", "spp", "gear", "stanza")
TUNING_CANDIDATES = (
    [
        f"parameter_server:servers=8,placement=colocated{extra}"
        for extra in ("", ",overlap=true,chunk_size=1MiB", ",overlap=true,chunk_size=4MiB")
    ],
    [f"ddp:bucket_size={size}MiB" for size in (1, 5, 25, 100)],
    [f"stanza:num_microbatches={count}" for count in (1, 2, 4, 8)],
)
CLUSTER = load_cluster("ethernet-10g")
WORKERS = 8


def choose_tuned_strategies(workload: str, batch: int) -> list[str]:
    """Return the options with the shortest predicted step for the parameter server, DDP and Stanza."""

    def predict_step_time(text: str) -> float:
        placement = Placement(CLUSTER, WORKERS, parse(text).roles(WORKERS).services)
        return parse(text).cost(get_workload(workload), placement, batch).step_time

    return [min(candidates, key=predict_step_time) for candidates in TUNING_CANDIDATES]


def simulate_step_times(workload: str, batch: int) -> dict[str, float]:
    """Return the seconds per step by row label."""
    strategies = {f"`{name}`": name for name in UNTUNED}
    strategies |= {f"`{text.partition(':')[0]}`, tuned": text for text in choose_tuned_strategies(workload, batch)}
    setup = {"workload": workload, "cluster": CLUSTER, "workers": WORKERS, "batch": batch, "jobs": 1}
    return {label: gt.compare(strategies=text, **setup).results[0].step_time for label, text in strategies.items()}


def step_times(quick: bool) -> Outputs:
    models = list(GLOBAL_BATCH_SIZES.items())[: 1 if quick else None]
    columns = [simulate_step_times(workload, batch) for workload, batch in models]
    yield Header("strategy", *(f"`{workload}`, batch {batch}" for workload, batch in models))
    for label in sorted(columns[0]):
        yield label, *(f"{1e3 * column[label]:,.0f}" for column in columns)
    for label, baseline in (("one server", "`parameter_server`"), ("the tuned server", "`parameter_server`, tuned")):
        yield (
            f"speedup of `stanza` over {label}",
            *(f"{column[baseline] / column['`stanza`']:.2f}" for column in columns),
        )
