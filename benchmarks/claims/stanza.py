"""Predicts and simulates Stanza and five other strategies for three CNNs on eight V100 GPUs at 10 Gbit/s.

Prints the table of docs/reference/strategies/stanza.md.
The runs are timing-only and deterministic, so they need no seeds.
"""

from __future__ import annotations

import geartrain as gt
from geartrain.models import get_workload
from geartrain.perf.cluster import Placement
from geartrain.perf.cluster.load import load_cluster
from geartrain.strategies import parse

GLOBAL_BATCH_SIZES = {"alexnet": 7 * 128, "vgg16": 7 * 64, "resnet50": 7 * 64}
STRATEGIES = ("ddp", "parameter_server", "gear", "spp", "stanza", "one_weird_trick")
TUNING_CANDIDATES = (
    [
        f"parameter_server:servers=8,placement=colocated{extra}"
        for extra in ("", ",overlap=true,chunk_size=1MiB", ",overlap=true,chunk_size=4MiB")
    ],
    [f"ddp:bucket_size={size}MiB" for size in (1, 5, 25, 100)],
    [f"stanza:num_microbatches={count}" for count in (1, 2, 4, 8)],
)
CLUSTER, WORKERS = load_cluster("ethernet-10g"), 8


def choose_tuned_strategies(workload: str, batch: int) -> list[str]:
    """Return the options with the shortest predicted step for the parameter server, DDP and Stanza."""

    def predict_step_time(text: str) -> float:
        placement = Placement(CLUSTER, WORKERS, parse(text).roles(WORKERS).services)
        return parse(text).cost(get_workload(workload), placement, batch).step_time

    return [min(candidates, key=predict_step_time) for candidates in TUNING_CANDIDATES]


def main() -> None:
    for workload, batch in GLOBAL_BATCH_SIZES.items():
        print(gt.predict(workload=workload, strategies=STRATEGIES, cluster=CLUSTER, workers=WORKERS, batch=batch))
        for strategies in (STRATEGIES, choose_tuned_strategies(workload, batch)):
            print(gt.compare(workload=workload, strategies=strategies, cluster=CLUSTER, workers=WORKERS, batch=batch))


if __name__ == "__main__":
    main()
