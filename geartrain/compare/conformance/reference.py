"""Train in a single process to get reference weights, and estimate how far rounding alone can move them."""

from __future__ import annotations

import math
from functools import partial

import torch
from torch import Tensor, nn

from geartrain.compare.conformance.weight_capture import Weights, copy_weights
from geartrain.core.task.definition import Task
from geartrain.core.task.optimizer_mode import enter_train_mode, has_eval_mode
from geartrain.core.task.rng import fork_rng

_PERTURBATION_ULPS = 2
_ROUNDING_NOISE_MARGIN = 10
_UPDATE_TOLERANCE = 1e-3
_MIN_NOISE_SAMPLES = 5
"""Elements times perturbed runs. One normal sample is below a tenth of another in 6 % of all cases."""


def train_in_one_process(
    task: Task, steps: int, batch: int, seed: int, *, noise: torch.Generator | None = None
) -> Weights:
    """Return the weights after a plain training loop that shares no update code with the strategies.

    Args:
        noise: If given, it disturbs the last bits of the weights before each step, as another order of summation does.
    """
    model = task.build_model(seed)
    optimizer = task.build_optimizer(model)
    enter_train_mode(optimizer)
    scheduler = task.build_scheduler(optimizer)
    batches = task.batches(0, 1, batch, seed)
    with fork_rng(seed):
        for step in range(steps):
            if noise is not None:
                _perturb_weights(model, noise)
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
def _perturb_weights(model: nn.Module, noise: torch.Generator) -> None:
    for parameter in model.parameters():
        if parameter.requires_grad:
            errors = torch.empty_like(parameter).normal_(generator=noise)
            parameter.mul_(1 + _PERTURBATION_ULPS * torch.finfo(parameter.dtype).eps * errors)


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
        self._updates = {name: l2_distance(weight, initial[name]) for name, weight in self.weights.items()}
        noise = torch.Generator().manual_seed(seed)
        self._train_perturbed = partial(train_in_one_process, task, steps, batch, seed, noise=noise)
        self._num_perturbed_runs = 0
        self.tolerances = dict.fromkeys(self.weights, 0.0)
        self.measure_noise()
        trained = [name for name, update in self._updates.items() if update]
        conclusive = [name for name in trained if self.tolerances[name] < self._updates[name] / 10]
        self.is_conclusive = len(conclusive) > len(trained) / 2

    def measure_noise(self) -> None:
        """Train once more with perturbed weights, and raise the tolerances that turn out to be too low."""
        perturbed = self._train_perturbed()
        self._num_perturbed_runs += 1
        for name, weight in self.weights.items():
            rounding_noise = l2_distance(weight, perturbed[name])
            tolerance = _ROUNDING_NOISE_MARGIN * rounding_noise + _UPDATE_TOLERANCE * self._updates[name]
            self.tolerances[name] = max(self.tolerances[name], tolerance)

    def needs_more_samples(self, name: str) -> bool:
        """Return whether a parameter has so few elements that its tolerance may be too low by chance."""
        if name not in self.weights:
            return False
        return 0 < self.weights[name].numel() * self._num_perturbed_runs < _MIN_NOISE_SAMPLES
