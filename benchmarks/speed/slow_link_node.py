"""One node of `slow_link.py`: torchrun ... slow_link_node.py METHOD STEPS TARGET_LOSS. The first writes result.json."""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import geartrain as gt
from benchmarks.convergence.choice_jobs import MODELS
from geartrain.tasks.registry import get_task
from geartrain.training.task.evaluation import evaluate_metrics

LORA = MODELS["LoRA"]
EVALUATE_EVERY = 32


def train_with_pytorch(steps: int) -> dict[str, object] | None:
    """Return the seconds of the steps alone, and the final held-out loss."""
    dist.init_process_group("gloo")
    task = get_task(LORA.task)
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    # The ranks have equal weights, and sending the frozen ones would take minutes.
    wrapped = DistributedDataParallel(model, init_sync=False)
    batches = task.batches(dist.get_rank(), dist.get_world_size(), LORA.batch, 0)
    dist.barrier()
    begin = time.time()
    for _ in range(steps):
        optimizer.zero_grad()
        task.compute_loss(wrapped, batches.take()).mean.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    seconds = time.time() - begin
    is_first = dist.get_rank() == 0
    dist.destroy_process_group()
    return {"seconds": seconds, "loss": evaluate_metrics(task, model.eval())["loss"]} if is_first else None


class UntilTarget(gt.Callback):
    """Notes the time of the first step and of each evaluation, and stops the run at the target."""

    def __init__(self, target: float) -> None:
        self.target = target
        self.start = 0.0
        self.evaluations: list[tuple[int, float, float]] = []

    def on_start(self, step: int) -> None:
        self.start = time.time()

    def on_log(self, metrics: gt.StepMetrics) -> gt.Action | None:
        if not metrics.evaluation:
            return None
        self.evaluations.append((metrics.step, time.time(), metrics.evaluation["loss"]))
        return gt.Action.STOP if metrics.evaluation["loss"] <= self.target else None


def train_with_auto(steps: int, target: float) -> dict[str, object] | None:
    watcher = UntilTarget(target)
    result = gt.train(
        LORA.task,
        strategy="auto",
        batch=LORA.batch,
        steps=steps,
        evaluate_every=EVALUATE_EVERY,
        callbacks=watcher,
        progress=True,
    )
    if not watcher.evaluations:  # callbacks run in the first process
        return None
    return {"chosen": result.chosen, "start": watcher.start, "evaluations": watcher.evaluations}


if __name__ == "__main__":
    method, num_steps, target_loss = sys.argv[1:]
    if method == "pytorch":
        found = train_with_pytorch(int(num_steps))
    else:
        found = train_with_auto(int(num_steps), float(target_loss))
    if found is not None:
        Path("result.json").write_text(json.dumps(found))
