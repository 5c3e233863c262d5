"""Step times and large-batch accuracy of `one_weird_trick`."""

import itertools

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tuning import format_mean, tuned_metric
from geartrain.models.tasks.digits import Digits
from geartrain.models.workloads import get_workload
from geartrain.perf.cluster.files import load_cluster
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


def step_times(quick: bool) -> Outputs:
    """Simulate the three exchange schemes, and the `ddp` variant with the best predicted time."""
    exchanges = ("gather", "broadcast", "interleave")
    schemes = [f"one_weird_trick:exchange={exchange}" for exchange in exchanges]
    setups = list(itertools.product(("pcie3", "ethernet-10g"), ("alexnet", "vgg16", "resnet50")))
    workers = 2 if quick else 8
    yield Header("cluster", "model", "one worker", "best `ddp`", *(f"`{exchange}`" for exchange in exchanges))
    for cluster, model in setups[:1] if quick else setups:
        _, best_ddp = min(
            (predict_milliseconds(strategy, model, cluster, workers), strategy) for strategy in DDP_VARIANTS
        )
        comparison = gt.compare(
            workload=model,
            strategies=[best_ddp, *schemes],
            cluster=cluster,
            workers=workers,
            batch=workers * LOCAL_BATCH,
            steps=2,
            jobs=1,
        )
        single = gt.compare(workload=model, strategies="single", cluster=cluster, workers=1, batch=LOCAL_BATCH, jobs=1)
        times = [1e3 * result.step_time for result in (*single.results, *comparison.results) if result.step_time]
        yield f"`{cluster}`", f"`{model}`", *(f"{time:.0f}" for time in times)


def accuracy(quick: bool) -> Outputs:
    task = Digits().with_lr_scale(2)
    images = 256 if quick else 10_240
    yield Header("batch of the convolutions", "batch of the head", "steps", "accuracy")
    for strategy, workers, batch in (
        ("single", 1, 64),
        ("single", 1, 256),  # equals the exact strategy
        ("one_weird_trick:update_every_round=true", 4, 256),
    ):
        _, values = tuned_metric(task, strategy, workers=workers, batch=batch, steps=images // batch)
        yield batch, batch // workers, images // batch, format_mean(values)
