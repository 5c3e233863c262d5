"""Train in a single process to get reference weights, and estimate how far rounding alone can move them."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from geartrain.training.task.definition import Task
from geartrain.training.task.optimizer_mode import enter_train_mode, has_eval_mode
from geartrain.training.task.rng import fork_rng
from geartrain.tuning.conformance.weight_capture import Weights, copy_weights

_PERTURBATION_ULPS = 2
_ROUNDING_NOISE_MARGIN = 10
_UPDATE_TOLERANCE = 1e-3


def train_in_one_process(task: Task, steps: int, batch: int, seed: int, *, perturb: bool = False) -> Weights:
    """Return the weights after a plain training loop that shares no update code with the strategies.

    Args:
        perturb: Disturb the last bits of the weights before each step, as another order of summation does.
    """
    model = task.build_model(seed)
    optimizer = task.build_optimizer(model)
    enter_train_mode(optimizer)
    scheduler = task.build_scheduler(optimizer)
    batches = task.batches(0, 1, batch, seed)
    with fork_rng(seed):
        for step in range(steps):
            if perturb:
                _perturb_weights(model)
            model.zero_grad()
            task.compute_loss(model, batches.take()).mean.backward()
            if task.max_grad_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), task.max_grad_norm)
            optimizer.step()
            if scheduler and not isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
                scheduler.step()
            if task.after_step is not None:
                with torch.no_grad():
                    task.after_step(model, step)
    if has_eval_mode(optimizer):
        optimizer.eval()  # type: ignore[attr-defined]
    return copy_weights(model)


@torch.no_grad()
def _perturb_weights(model: nn.Module) -> None:
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.mul_(1 + _PERTURBATION_ULPS * torch.finfo(parameter.dtype).eps * torch.randn_like(parameter))


def l2_distance(left: Tensor, right: Tensor) -> float:
    """Return the 2-norm of the difference, or infinity if the shapes differ or it is not finite."""
    if left.shape != right.shape:
        return math.inf
    dtype = torch.promote_types(left.dtype, torch.float32)  # a buffer may be boolean
    norm = (left.to(dtype) - right.to(dtype)).abs().double().norm().item()  # abs first, since weights may be complex
    return norm if math.isfinite(norm) else math.inf


class ReferenceRun:
    """The weights from single-process training, with a tolerance for comparing each parameter against them.

    No fixed tolerance fits all models: Adam turns the rounding error of a gradient that should be zero into a full-size
    update. So the tolerance is measured, by repeating the run with perturbed weights.

    Attributes:
        weights: The weights after `steps` steps.
        tolerances: The allowed `l2_distance` from `weights`, by parameter name.
        is_conclusive: Whether most trained parameters moved by clearly more than their tolerance.
    """

    def __init__(self, task: Task, steps: int, batch: int, seed: int) -> None:
        self.weights = train_in_one_process(task, steps, batch, seed)
        initial = copy_weights(task.build_model(seed))
        perturbed = train_in_one_process(task, steps, batch, seed, perturb=True)
        self.tolerances: dict[str, float] = {}
        num_trained = 0
        num_conclusive = 0
        for name, weight in self.weights.items():
            update = l2_distance(weight, initial[name])
            rounding_noise = l2_distance(weight, perturbed[name])
            self.tolerances[name] = _ROUNDING_NOISE_MARGIN * rounding_noise + _UPDATE_TOLERANCE * update
            if update:
                num_trained += 1
                if self.tolerances[name] < update / 10:
                    num_conclusive += 1
        self.is_conclusive = num_conclusive > num_trained / 2
