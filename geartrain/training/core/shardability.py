"""Determines whether an optimizer still computes the same update when its parameters are split."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import has_step_hooks
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.core.backward import optimizer_parameters
from geartrain.training.core.optimizer_scope import ELEMENTWISE_OPTIMIZERS, PER_TENSOR_OPTIMIZERS, OptimizerScope
from geartrain.training.task.rng import fork_rng

_NUM_TRIAL_OPTIMIZER_STEPS = 3

_UNSHARDABLE_OPTIMIZER_MESSAGES = {
    "model": "updates a copy of the parameters, and {} cannot be moved to other tensors",
    "tensor": "updates tensors on different ranks, but {} needs all of them together",
    "element": "updates slices of tensors, but {} does not update element by element",
    "partial_steps": "updates a few tensors at a time, but {} needs all of them in one step",
}


def reject_lbfgs(optimizer: Optimizer) -> None:
    """Raise `StrategyError` for LBFGS, with which no strategy can train."""
    if isinstance(optimizer, torch.optim.LBFGS):
        raise StrategyError("LBFGS evaluates the loss several times in a step; use a first-order optimizer")


def check_optimizer_shardable(optimizer: Optimizer, scope: OptimizerScope, what: str) -> None:
    """Raise `StrategyError` if sharding `optimizer` at granularity `scope`, such as by tensor, changes its update.

    `what` names the strategy in the error message.
    """
    reject_lbfgs(optimizer)
    if has_step_hooks(optimizer):
        raise StrategyError(
            f"{what} cannot run the optimizer's step hooks, which expect the model's own parameters.\n"
            "  clip with Task(max_grad_norm=...) and schedule with Task(lr_scheduler=...), or use ddp"
        )
    if not is_optimizer_shardable(optimizer, scope):
        problem = _UNSHARDABLE_OPTIMIZER_MESSAGES[scope].format(type(optimizer).__name__)
        advice = "use ddp"
        if is_optimizer_shardable(optimizer, "tensor"):
            advice += ", or parameter_server:partition=tensors"
        raise StrategyError(f"{what} {problem}.\n  {advice}")


def is_optimizer_shardable(optimizer: Optimizer, scope: OptimizerScope) -> bool:
    """Return whether `optimizer` gives the same update when sharded at granularity `scope`, such as by element.

    PyTorch's optimizers are known. Any other is run for a few steps on small tensors, both split and unsplit.
    """
    name = type(optimizer).__name__
    if has_step_hooks(optimizer):
        return False
    if type(optimizer) is getattr(torch.optim, name, None):  # not a subclass, and not a namesake
        if name in ELEMENTWISE_OPTIMIZERS:
            return True
        if name in PER_TENSOR_OPTIMIZERS:
            return scope != "element"
    if all(parameter.is_meta for parameter in optimizer_parameters(optimizer)):
        return True  # a timing-only run has no values to get wrong
    with uncharged(), fork_rng(0):
        for group in optimizer.param_groups:
            if group["params"] and not _sharded_update_matches_unsharded(optimizer, group, scope):
                return False
    return True


def _sharded_update_matches_unsharded(optimizer: Optimizer, group: dict[str, Any], scope: OptimizerScope) -> bool:
    inputs = _make_trial_inputs(group["params"])
    inputs_by_rank = _split_trial_inputs(inputs, scope)
    try:
        expected = _run_trial_update(optimizer, group, inputs, one_by_one=False)
        updates = []
        for rank_inputs in inputs_by_rank:
            updates.append(_run_trial_update(optimizer, group, rank_inputs, one_by_one=scope == "partial_steps"))
        actual = torch.cat(updates)
    except Exception:  # whatever it raises, the optimizer does not work on such tensors
        return False
    if not expected.any():  # the copy did not update the trial tensors, so agreement would prove nothing
        return False
    return scope == "model" or torch.allclose(actual, expected, rtol=1e-4, atol=2e-6)


def _make_trial_inputs(parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return random tensors, each of which stacks a trial parameter's initial value and its gradient in each step."""
    # Some optimizers treat matrices differently only from a size of 128.
    shape_by_ndim = {0: (), 1: (130,), 2: (130, 128)}
    ndims = sorted({min(parameter.dim(), 2) for parameter in parameters})
    # Two tensors of each shape, on different scales, reveal statistics that are taken across tensors.
    inputs = []
    for scale, ndim in enumerate(ndims * 2, start=1):
        values = torch.randn(1 + _NUM_TRIAL_OPTIMIZER_STEPS, *shape_by_ndim[ndim], device=parameters[0].device)
        inputs.append(values * scale)
    return inputs


def _split_trial_inputs(inputs: list[Tensor], scope: OptimizerScope) -> list[list[Tensor]]:
    """Return the inputs of each optimizer instance when the optimizer is split at granularity `scope`."""
    if scope == "tensor":
        return [[stacked] for stacked in inputs]
    if scope != "element":
        return [inputs]
    slices = []
    for stacked in inputs:
        for part in stacked.view(len(stacked), -1).tensor_split([3], dim=1):
            if part.numel():
                slices.append([part])
    return slices


def _run_trial_update(
    optimizer: Optimizer, group: dict[str, Any], inputs: Sequence[Tensor], *, one_by_one: bool
) -> Tensor:
    """Run a fresh copy of `optimizer` for a few steps on test tensors, and return the flattened parameter change.

    Each of `inputs` stacks a parameter's initial value and its gradient for every step.
    """
    parameters = [torch.nn.Parameter(x[0].clone()) for x in inputs]
    clone = _copy_without_state(optimizer)
    trial_group = {**group, "params": parameters}
    if group.get("lr") is not None:
        trial_group["lr"] = 0.1  # a warmup schedule may have set it to zero
    clone.param_groups = [trial_group]
    for step in range(_NUM_TRIAL_OPTIMIZER_STEPS):
        for parameter, values in zip(parameters, inputs, strict=True):
            parameter.grad = values[1 + step].clone()
            if one_by_one or parameter is parameters[-1]:
                clone.step()
                clone.zero_grad()
    return torch.cat([(p.detach() - x[0]).flatten() for p, x in zip(parameters, inputs, strict=True)])


def _copy_without_state(optimizer: Optimizer) -> Optimizer:
    """Copy an optimizer with its subclass's attributes, which `copy.deepcopy` would drop."""
    clone = object.__new__(type(optimizer))
    shared = {id(parameter): parameter for parameter in optimizer_parameters(optimizer)}  # not to be copied
    # A scheduler sets "step" to a wrapper that is bound to the original.
    attributes = {key: value for key, value in vars(optimizer).items() if key not in ("state", "param_groups", "step")}
    vars(clone).update(copy.deepcopy(attributes, shared), state=defaultdict(dict))
    return clone
