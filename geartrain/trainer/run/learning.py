"""Warnings about a training that ran to its end, but whose model has diverged or has not learned."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from geartrain.checkpoint.final_model import load_final_weights
from geartrain.common.metric_names import TRAINING_SET_LOSS
from geartrain.core.task.definition import Task
from geartrain.core.task.evaluation import with_loss

# One batch may hold an outlier, so each of the last steps must exceed the first loss by the factor. A regression loss
# explodes within a few steps. The cross entropy of a ruined model stays at a few times its first value. Both chosen.
_GROWTH_FACTOR_BY_NUM_STEPS = {3: 10, 20: 2}
_EVALUATION_FACTOR = 10  # chosen
_DECAY_TOLERANCE = 1e-5  # the rounding of some thousand multiplications in float32
# A run of this length should lower the loss by this fraction. Both chosen.
_STEPS_TO_IMPROVE = 20
_MIN_IMPROVEMENT = 0.01
_MAX_PARAMETERS_TO_EVALUATE = 10_000_000  # a larger model takes too long on the CPU


def loss_warnings(losses: Mapping[int, float], evaluation_loss: float | None) -> list[str]:
    """Return a warning if the training `losses`, by step, or the final model's loss end far above the first loss."""
    values = [losses[step] for step in sorted(losses)]
    if not values:
        return []
    first = next((loss for loss in values if loss), None)
    if first is None:
        return ["the loss was exactly 0 in every step; check the loss function and the labels"]

    for num_steps, factor in _GROWTH_FACTOR_BY_NUM_STEPS.items():
        if min(values[-num_steps:]) > factor * abs(first):
            return [f"the training loss grew from {first:.3g} to {values[-1]:.3g}; try a lower learning rate"]

    # No training loss reflects the last update, the last synchronization of replicas, or eval mode.
    limit = _EVALUATION_FACTOR * max(abs(first), values[-1])
    if evaluation_loss is not None and (math.isnan(evaluation_loss) or evaluation_loss > limit):
        return [
            f"the final model has an evaluation loss of {evaluation_loss:.3g}, but the first step had a training loss "
            f"of {first:.3g}; check the data and the learning rate"
        ]
    return []


def no_improvement_warnings(
    task: Task, untrained: nn.Module, weights: Mapping[str, Any], losses: Mapping[int, float]
) -> list[str]:
    """Return a warning if the training `losses` did not fall, unless the final `weights` prove better than `untrained`.

    The last batches may just be harder than the first, so both models are evaluated on the same training samples.
    """
    values = [losses[step] for step in sorted(losses)]
    if not values or values[0] == 0:
        return []
    has_jumped = values[-1] > _EVALUATION_FACTOR * abs(values[0])
    window = values[-_STEPS_TO_IMPROVE // 2 :]
    recent = sum(window) / len(window)
    has_stalled = len(values) >= _STEPS_TO_IMPROVE and not _has_improved(values[0], recent)
    if not (has_jumped or has_stalled):
        return []
    if any(group.get("maximize") for group in task.build_optimizer(untrained).param_groups):
        return []

    last = values[-1] if has_jumped else recent
    not_checked = f"the training loss went from {values[0]:.3g} to {last:.3g}; check that the model has improved"
    num_parameters = sum(parameter.numel() for parameter in untrained.parameters())
    if num_parameters > _MAX_PARAMETERS_TO_EVALUATE or not task.num_train_samples():
        return [not_checked]
    try:
        model = copy.deepcopy(untrained)  # the loss may write to parameters
        before = with_loss(task, model, {})[TRAINING_SET_LOSS]
        load_final_weights(model, copy.deepcopy(dict(weights)))
        after = with_loss(task, model, {})[TRAINING_SET_LOSS]
    except Exception:  # the loss may need a GPU or gradients, and the model has yet to be saved
        return [not_checked]
    if _has_improved(before, after):
        return []
    return [
        f"the final model has a loss of {after:.3g} on training samples, and the untrained one {before:.3g}; check "
        "the learning rate"
    ]


def _has_improved(before: float, after: float) -> bool:
    return after < before - _MIN_IMPROVEMENT * abs(before)


def untied_weight_warnings(shared_memory: Sequence[tuple[str, str]], weights: Mapping[str, Any]) -> list[str]:
    """Return a warning if a pair of parameters from `find_shared_memory` differs in the final `weights`."""
    for first, name in shared_memory:
        are_saved = isinstance(weights.get(first), torch.Tensor) and isinstance(weights.get(name), torch.Tensor)
        if are_saved and not torch.equal(weights[first], weights[name]):
            return [f"{first} and {name} share their .data, but were trained apart; tie them as a.weight = b.weight"]
    return []


def unchanged_weight_warnings(task: Task, untrained: nn.Module, weights: Mapping[str, Any]) -> list[str]:
    """Return a warning if most values that the optimizer holds are the same in the final `weights` as in `untrained`.

    A few unchanged parameters are normal, such as those of an unused head. Weight decay alone is no change.
    """
    names = {}
    unchanged = {}
    for name, parameter in untrained.named_parameters():
        if parameter.requires_grad:
            names[parameter] = name
            unchanged[parameter] = _count_unchanged(parameter, weights.get(name))
    if not any(unchanged.values()):
        return []

    optimized: list[nn.Parameter] = []
    for group in task.build_optimizer(untrained).param_groups:
        optimized += [parameter for parameter in group["params"] if parameter in names]
    num_values = sum(parameter.numel() for parameter in optimized)
    num_unchanged = sum(unchanged[parameter] for parameter in optimized)
    if 2 * num_unchanged <= num_values:
        return []

    example = max(optimized, key=lambda parameter: unchanged[parameter])
    advice = "check that the loss gives them a gradient"
    if example.element_size() == 2:
        advice = f"{example.dtype} rounds small updates away, so keep the weights in float32 and use autocast"
    return [
        f"training left {num_unchanged / num_values:.0%} of the weights unchanged, as in {names[example]}; {advice}"
    ]


def _count_unchanged(initial: nn.Parameter, final: object) -> int:
    if not isinstance(final, torch.Tensor) or initial.is_meta or initial.layout is not torch.strided:
        return 0
    if final.shape != initial.shape:  # a hook has converted it for the `state_dict`
        return 0
    if _has_only_decayed(initial.detach().cpu(), final.cpu()):
        return initial.numel()
    num_equal = int((initial.detach().cpu() == final.cpu()).sum())
    # With 16 bits, small updates reach only the values near zero. Otherwise it is normal that a part stays, such as
    # the rare rows of an embedding.
    if initial.element_size() == 2 or num_equal == initial.numel():
        return num_equal
    return 0


def _has_only_decayed(initial: torch.Tensor, final: torch.Tensor) -> bool:
    """Return whether all values have shrunk by the same factor."""
    if initial.dtype != final.dtype or initial.is_complex() or not initial.numel():
        return False
    if initial.min() == initial.max():  # equal values may well learn the same change
        return False
    factor = final.abs().max() / initial.abs().max()
    return bool(factor < 1) and torch.allclose(final, factor * initial, rtol=_DECAY_TOLERANCE, atol=0)
