"""Records the optimizer steps of the main node, so that a node that catches up can repeat them bit for bit.

The loop is a black box. Whatever it does between the exchange and the step, we look at the gradient that the optimizer
gets. That is usually the mean of a recent round, scaled or clamped by clipping, so the encoded mean and one number per
tensor describe it. Any other gradient is recorded as it is. A step that the loop skips leaves no record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.comm.exchange.results import decode_results
from geartrain.common.torch_compat.optimizer_steps import step_without_hooks
from geartrain.core.elastic import load_optimizer_options, optimizer_options
from geartrain.core.gradients.backward import match_parameter_strides, optimizer_parameters
from geartrain.core.model.checksum import tensor_checksum

_MAX_MEANS = 3  # with look-ahead, two may wait for their steps
_ROUNDING_STEPS = 2  # by which the quotient of a product and one factor may miss the other

_Rule = tuple[str, float]
"""How a gradient follows from the mean: "scale" and a factor, or "clamp" and a limit."""


@dataclass(eq=False)
class _Mean:
    """The result of a round, and the positions among the model's parameters of those whose gradients it holds."""

    results: list[dict[str, Any]]
    positions: list[int]
    is_used: bool = False


class StepRecorder:
    """Describes optimizer steps by the means of the recent rounds.

    Args:
        parameters: All of the model's, in the same order on all nodes.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._positions = {id(parameter): position for position, parameter in enumerate(parameters)}
        self._means = deque[_Mean](maxlen=_MAX_MEANS)

    def add_mean(self, results: list[dict[str, Any]], parameters: Sequence[Tensor]) -> None:
        """Note a round whose buckets hold the gradients of `parameters`."""
        self._means.append(_Mean(results, [self._positions[id(parameter)] for parameter in parameters]))

    def forget_used_means(self) -> None:
        """Call between two steps of the loop."""
        while self._means and self._means[0].is_used:
            self._means.popleft()

    @torch.no_grad()
    def describe_step(self, optimizer: Optimizer) -> dict[str, Any] | None:
        """Return the step that `optimizer` is about to take, for `repeat_step`, or None if it cannot be repeated."""
        gradients = {}
        for parameter in optimizer_parameters(optimizer):
            if parameter.grad is None:
                continue
            if parameter.grad.layout is not torch.strided or id(parameter) not in self._positions:
                return None
            gradients[self._positions[id(parameter)]] = parameter.grad
        mean, rules = self._find_mean(gradients)
        others = {}
        for position, gradient in gradients.items():
            if position not in rules:
                others[position] = gradient.to("cpu", copy=True)
        # A `GradScaler` leaves it to a fused optimizer to unscale the gradients, and to skip the step.
        scaling = {}
        for name in ("grad_scale", "found_inf"):
            if isinstance(value := vars(optimizer).get(name), Tensor):
                scaling[name] = value.to("cpu", copy=True)
        return {
            "options": optimizer_options(optimizer),
            "results": [] if mean is None else mean.results,
            "positions": [] if mean is None else mean.positions,
            "rules": rules,
            "gradients": others,
            "scaling": scaling,
        }

    def _find_mean(self, gradients: dict[int, Tensor]) -> tuple[_Mean | None, dict[int, _Rule]]:
        """Return the mean that explains most of `gradients`, and the rules of those."""
        checksums = {position: tensor_checksum(gradient) for position, gradient in gradients.items()}
        best = None
        best_rules: dict[int, _Rule] = {}
        for mean in sorted(self._means, key=lambda mean: mean.is_used):
            if len(best_rules) == len(gradients):
                break
            rules = {}
            rule: _Rule = ("scale", 1.0)
            for position, values in _decode_mean(mean.results, mean.positions, self._parameters):
                if position not in gradients:
                    continue
                for candidate in _candidate_rules(values, gradients[position], rule):
                    if tensor_checksum(_apply_rule(candidate, values)) == checksums[position]:
                        rule = candidate
                        rules[position] = rule
                        break
            if len(rules) > len(best_rules):
                best = mean
                best_rules = rules
        if best is not None:
            while self._means[0] is not best:  # the loop has skipped their steps
                self._means.popleft()
            best.is_used = True
        return best, best_rules


@torch.no_grad()
def repeat_step(step: dict[str, Any], optimizer: Optimizer, parameters: Sequence[Tensor]) -> None:
    """Take a step that `StepRecorder` has described. The loop's step hooks do not see it."""
    loop_gradients = [parameter.grad for parameter in parameters]
    for position, parameter in enumerate(parameters):
        gradient = step["gradients"].get(position)
        parameter.grad = None if gradient is None else gradient.to(parameter.device)
    for position, values in _decode_mean(step["results"], step["positions"], parameters):
        if position in step["rules"]:
            parameters[position].grad = _apply_rule(step["rules"][position], values)
    load_optimizer_options(optimizer, step["options"])
    match_parameter_strides(optimizer)

    scaling = {name: value.to(parameters[0].device) for name, value in step["scaling"].items()}
    if getattr(optimizer, "_step_supports_amp_scaling", False):
        vars(optimizer).update(scaling)
        step_without_hooks(optimizer)
        for name in scaling:
            delattr(optimizer, name)
    elif not scaling.get("found_inf"):
        for parameter in parameters:
            if parameter.grad is not None and "grad_scale" in scaling:
                parameter.grad.div_(scaling["grad_scale"])
        step_without_hooks(optimizer)
    for parameter, gradient in zip(parameters, loop_gradients, strict=True):
        parameter.grad = gradient


def _decode_mean(
    results: Sequence[dict[str, Any]], positions: Sequence[int], parameters: Sequence[Tensor]
) -> Iterator[tuple[int, Tensor]]:
    return zip(positions, decode_results(results, [parameters[position] for position in positions]), strict=True)


def _apply_rule(rule: _Rule, mean: Tensor) -> Tensor:
    kind, number = rule
    if kind == "clamp":
        return mean.clamp(-number, number)
    return mean if number == 1 else mean * number


def _candidate_rules(mean: Tensor, gradient: Tensor, previous: _Rule) -> Iterator[_Rule]:
    """Yield the rules that may turn `mean` into `gradient`, beginning with that of the previous tensor."""
    yield previous
    if not mean.numel() or not mean.is_floating_point():
        return
    yield ("scale", 1.0)
    index = mean.abs().argmax()
    largest = gradient.reshape(-1)[index].cpu()
    factor = largest / mean.reshape(-1)[index].cpu()
    yield ("scale", float(factor))
    lower = factor
    higher = factor
    for _ in range(_ROUNDING_STEPS):
        lower = lower.nextafter(torch.zeros_like(factor))
        higher = higher.nextafter(2 * factor)
        yield ("scale", float(lower))
        yield ("scale", float(higher))
    yield ("clamp", abs(float(largest)))
