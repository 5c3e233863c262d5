"""Step times and large-batch accuracy of `one_weird_trick`. See docs/reference/strategies/one_weird_trick.md."""

import itertools

from tuned_metric import print_tuned_metric

import geartrain as gt
from geartrain.models import get_workload
from geartrain.models.tasks.digits import Digits
from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.cluster.placement import Placement
from geartrain.strategies import parse

LOCAL_BATCH = 128
DDP_VARIANTS = [
    f"ddp:bucket_size={size},exchange={exchange}"
    for size, exchange in itertools.product(gt.DDP.search_space["bucket_size"], gt.DDP.search_space["exchange"])
]


def predict_milliseconds(strategy: str, model: str, cluster: str, workers: int) -> float:
    placement = Placement(load_cluster(cluster), workers)
    cost = parse(strategy).cost(get_workload(model), placement, LOCAL_BATCH * workers)
    return 1e3 * (cost.compute + cost.exposed_communication)


def print_step_times() -> None:
    """Simulate the three exchange schemes, and the `ddp` variant with the best predicted time."""
    schemes = [f"one_weird_trick:exchange={exchange}" for exchange in ("gather", "broadcast", "interleave")]
    for cluster, model in itertools.product(("pcie3", "ethernet-10g"), ("alexnet", "vgg16", "resnet50")):
        _, best_ddp = min((predict_milliseconds(strategy, model, cluster, 8), strategy) for strategy in DDP_VARIANTS)
        comparison = gt.compare(
            workload=model,
            strategies=[best_ddp, *schemes],
            cluster=cluster,
            workers=8,
            batch=8 * LOCAL_BATCH,
            steps=2,
            jobs=1,
        )
        single = gt.compare(workload=model, strategies="single", cluster=cluster, workers=1, batch=LOCAL_BATCH, jobs=1)
        times = [1e3 * result.mean.step_time for result in (*single.results, *comparison.results) if result.mean]
        print(f"| {cluster} | {model} | {' | '.join(f'{time:.0f}' for time in times)} |", flush=True)


def main() -> None:
    print_step_times()
    task = Digits().with_lr_scale(2)
    print_tuned_metric("64 | 64", task, "single", workers=1, batch=64, steps=160)
    print_tuned_metric("256 | 256", task, "single", workers=1, batch=256, steps=40)  # equals the exact strategy
    print_tuned_metric("256 | 64", task, "one_weird_trick:update_every_round=true", workers=4, batch=256, steps=40)


if __name__ == "__main__":
    main()
