"""Separate the cost of ABS-SGD's one-step delay from that of its implementation.

Trains `digits` to a loss of 0.2 in a plain PyTorch loop, with and without delayed gradients. Compare the steps with
those of the benchmarks `baseline-abs-sgd` and `baseline-delayed-sgd`.
"""

import math
from statistics import fmean

import torch

from benchmarks.common.results import Header, Outputs
from benchmarks.common.tuning import TEST_SEEDS
from geartrain.models.tasks.digits import Digits

MAX_STEPS = 300
LEARNING_RATES_BY_MOMENTUM = {0.9: (0.1, 0.2, 0.05, 0.025, 0.0125, 0.00625), 0.0: (0.4, 0.8, 0.2, 0.1, 0.05)}


def count_steps(lr: float, momentum: float, delay: int, seed: int, max_steps: int) -> float:
    """Return the SGD steps of 64 samples until ten losses average 0.2, or infinity if `max_steps` are too few."""
    task = Digits()
    model = task.build_model(seed)
    batches = task.batches(0, 1, 64, seed)
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters, lr=lr, momentum=momentum)
    losses = []
    pending_gradients = []
    for step in range(1, max_steps + 1):
        loss = task.compute_loss(model, batches.take()).mean
        losses.append(loss.item())
        if fmean(losses[-10:]) <= 0.2:
            return step
        pending_gradients.append(torch.autograd.grad(loss, parameters))
        if len(pending_gradients) > delay:
            for parameter, gradient in zip(parameters, pending_gradients.pop(0), strict=True):
                parameter.grad = gradient
            optimizer.step()
    return math.inf


def tune_learning_rate(momentum: float, delay: int, max_steps: int) -> float:
    """Return the learning rate that needs the fewest steps on seed 0."""
    steps_by_lr: dict[float, float] = {}
    for lr in LEARNING_RATES_BY_MOMENTUM[momentum]:
        steps_by_lr[lr] = count_steps(lr, momentum, delay, 0, int(min([max_steps, *steps_by_lr.values()])))
    return min(steps_by_lr, key=steps_by_lr.__getitem__)


def delayed_gradients(quick: bool) -> Outputs:
    max_steps = 2 if quick else MAX_STEPS
    yield Header("momentum", "delay", "best learning rate", "steps, seeds 1 to 3")
    for momentum in LEARNING_RATES_BY_MOMENTUM:
        for delay in (0, 1):
            lr = tune_learning_rate(momentum, delay, max_steps)
            yield (
                momentum,
                delay,
                lr,
                ", ".join(str(count_steps(lr, momentum, delay, seed, max_steps)) for seed in TEST_SEEDS),
            )
