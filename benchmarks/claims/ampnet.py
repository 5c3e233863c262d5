"""AMPNet: samples to a target accuracy against a tuned plain loop, and simulated throughput."""

from collections.abc import Callable
from functools import cache, partial
from statistics import fmean

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tuning import best_rate
from examples import dynamic_models
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.files import load_cluster
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.strategies import parse
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.task.evaluation import evaluate_metrics
from geartrain.training.trainer import Trainer

ENGINE = SimulatedEngine(DEFAULT_COMPUTE)
BATCH = 8
MAX_SAMPLES = 640
TARGET_ACCURACY = 0.99


def plain_samples_to_target(task: gt.Task, batch: int, max_samples: int, lr_scale: float, seed: int) -> float:
    """Return the samples that a plain PyTorch loop needs, evaluating after every `BATCH` of them."""
    model = task.build_model(seed)
    batches = task.batches(0, 1, batch, seed)
    optimizer = task.build_optimizer(model)
    optimizer.param_groups[0]["lr"] *= lr_scale
    for samples in range(batch, max_samples + 1, batch):
        optimizer.zero_grad()
        task.compute_loss(model, batches.take()).mean.backward()
        optimizer.step()
        if samples % BATCH == 0 and evaluate_metrics(task, model)["accuracy"] >= TARGET_ACCURACY:
            return samples
    return float("inf")


def ampnet_samples_to_target(task: gt.Task, max_samples: int, lr_scale: float, seed: int) -> float:
    """Return the samples that `ampnet` needs on three simulated GPUs."""
    trainer = Trainer(
        strategy=parse("ampnet"),
        task=task.with_lr_scale(lr_scale),
        steps=max_samples // BATCH,
        batch=BATCH,
        seed=seed,
        targets=StoppingTargets(metric=TARGET_ACCURACY, evaluate_every=1),
    )
    evaluations = ENGINE.run(trainer, load_cluster("dgx-a100"), workers=3, seed=seed).results[0].evaluations
    reached = [BATCH * (step + 1) for step, metrics in evaluations if metrics["accuracy"] >= TARGET_ACCURACY]
    return float(min(reached, default="inf"))


def tune_and_count(samples_to_target: Callable[[float, int], float]) -> tuple[list[float], float]:
    """Return the samples of three seeds, and the learning rate multiplier that is best on the first."""
    count = cache(samples_to_target)
    lr_scale = best_rate(lambda scale: count(scale, 0), 2.0)
    return [count(lr_scale, seed) for seed in range(3)], lr_scale


def samples(quick: bool) -> Outputs:
    max_samples = BATCH if quick else MAX_SAMPLES
    yield Header("task", "plain loop, batch 1", f"plain loop, batch {BATCH}", "`ampnet`", "ratio to batch 1")
    for name in ("sequences",) if quick else ("trees", "graphs", "sequences"):
        task = getattr(dynamic_models, name)()
        base_lr = task.build_optimizer(task.build_model(0)).param_groups[0]["lr"]
        results = [tune_and_count(partial(plain_samples_to_target, task, batch, max_samples)) for batch in (1, BATCH)]
        results.append(tune_and_count(partial(ampnet_samples_to_target, task, max_samples)))
        cells = [f"{', '.join(f'{count:g}' for count in counts)} ({scale * base_lr:g})" for counts, scale in results]
        ratio = fmean(results[2][0]) / fmean(results[0][0])
        yield name, *(cell.replace("inf", f"over {max_samples}") for cell in cells), f"{ratio:.2f}"


def throughput(quick: bool) -> Outputs:
    task = dynamic_models.trees(width=128)
    batch = 4 if quick else 16
    clusters = ("dgx-a100", "ethernet-10g")
    options = ("max_in_flight=1", "max_in_flight=4", "max_in_flight=8,grads_per_update=16")
    runs = [("single", 1), *((f"ampnet:num_microbatches={batch},{text}", 4) for text in options), ("ddp", 4)]
    yield Header("strategy", "workers", *(f"`{cluster}`" for cluster in clusters))
    for strategy, workers in runs[:2] if quick else runs:
        trainer = Trainer(strategy=parse(strategy), task=task, steps=2, batch=batch, evaluate=False)
        steps = [ENGINE.run(trainer, load_cluster(cluster), workers=workers).logs[0].steps[-1] for cluster in clusters]
        label = strategy.replace(f"num_microbatches={batch},", "")
        yield f"`{label}`", workers, *(f"{batch / (step.end - step.begin):.0f}" for step in steps)
