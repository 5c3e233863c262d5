"""Determines whether an optimizer still computes the same update when its parameters are split."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import has_step_hooks
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.task.rng import fork_rng

OptimizerScope = Literal["model", "tensor", "element", "partial_steps"]
"""The granularity at which a strategy splits an optimizer.

    model           one instance updates a copy of all parameters
    tensor          separate instances update whole tensors
    element         separate instances update slices of tensors
    partial_steps   one instance is stepped several times, each time with the gradients of some tensors
"""

_ELEMENTWISE_OPTIMIZERS = frozenset(
    {"ASGD", "Adadelta", "Adagrad", "Adam", "Adamax", "AdamW", "NAdam", "RAdam", "RMSprop", "Rprop", "SGD"}
)
_PER_TENSOR_OPTIMIZERS = frozenset({"Adafactor", "Muon", "SparseAdam"})
_NUM_TRIAL_OPTIMIZER_STEPS = 3

_UNSHARDABLE_OPTIMIZER_MESSAGES = {
    "model": "updates a copy of the parameters, and {} cannot be moved to other tensors",
    "tensor": "updates tensors on different ranks, but {} needs all of them together",
    "element": "updates slices of tensors, but {} does not update element by element",
    "partial_steps": "updates a few tensors at a time, but {} needs all of them in one step",
}


def reject_lbfgs(optimizer: Optimizer) -> None:
    """Raise `StrategyError` for LBFGS, with which no strategy can train a task."""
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
        alternative = ", or parameter_server:partition=tensors" if is_optimizer_shardable(optimizer, "tensor") else ""
        raise StrategyError(
            f"{what} {_UNSHARDABLE_OPTIMIZER_MESSAGES[scope].format(type(optimizer).__name__)}.\n  use ddp{alternative}"
        )


def optimizer_needs_unsharded_tensors(name: str) -> bool:
    """Return whether the optimizer with this lower-case class name is known not to work on slices of tensors."""
    return name.endswith("8bit") or name in map(str.lower, _PER_TENSOR_OPTIMIZERS)


def is_optimizer_shardable(optimizer: Optimizer, scope: OptimizerScope) -> bool:
    """Return whether `optimizer` gives the same update when sharded at granularity `scope`, such as by element.

    PyTorch's optimizers are known. Any other is run for a few steps on small tensors, both split and unsplit.
    """
    name = type(optimizer).__name__
    if has_step_hooks(optimizer):
        return False
    if type(optimizer) is getattr(torch.optim, name, None) and name in _ELEMENTWISE_OPTIMIZERS | _PER_TENSOR_OPTIMIZERS:
        return name in _ELEMENTWISE_OPTIMIZERS or scope != "element"
    if all(parameter.is_meta for group in optimizer.param_groups for parameter in group["params"]):
        return True  # a timing-only run has no values to get wrong
    with uncharged(), fork_rng(0):
        return all(
            _sharded_update_matches_unsharded(optimizer, group, scope)
            for group in optimizer.param_groups
            if group["params"]
        )


def _sharded_update_matches_unsharded(optimizer: Optimizer, group: dict[str, Any], scope: OptimizerScope) -> bool:
    # Some optimizers treat matrices differently only from a size of 128.
    shapes = [((), (130,), (130, 128))[ndim] for ndim in sorted({min(p.dim(), 2) for p in group["params"]})] * 2
    device = group["params"][0].device
    # Each tensor stacks the initial value and the gradient of each step.
    inputs = [
        torch.randn(1 + _NUM_TRIAL_OPTIMIZER_STEPS, *shape, device=device) * (k + 1) for k, shape in enumerate(shapes)
    ]
    if scope == "element":
        splits = [[part] for x in inputs for part in x.view(len(x), -1).tensor_split([3], dim=1) if part.numel()]
    else:
        splits = [[x] for x in inputs] if scope == "tensor" else [inputs]
    try:
        expected = _run_trial_update(optimizer, group, inputs, one_by_one=False)
        actual = torch.cat(
            [_run_trial_update(optimizer, group, x, one_by_one=scope == "partial_steps") for x in splits]
        )
    except Exception:  # whatever it raises, the optimizer does not work on such tensors
        return False
    return bool(expected.any()) and (scope == "model" or torch.allclose(actual, expected, rtol=1e-4, atol=2e-6))


def _run_trial_update(
    optimizer: Optimizer, group: dict[str, Any], inputs: Sequence[Tensor], *, one_by_one: bool
) -> Tensor:
    """Run a fresh copy of `optimizer` for a few steps on test tensors, and return the flattened parameter change.

    Each of `inputs` stacks a parameter's initial value and its gradient for every step.
    """
    parameters = [torch.nn.Parameter(x[0].clone()) for x in inputs]
    clone = _copy_without_state(optimizer)
    # A warmup schedule may have set the learning rate to zero.
    clone.param_groups = [{**group, "params": parameters, **({} if group.get("lr") is None else {"lr": 0.1})}]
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
    shared = {id(parameter): parameter for group in optimizer.param_groups for parameter in group["params"]}
    # A scheduler sets "step" to a wrapper that is bound to the original.
    attributes = {key: value for key, value in vars(optimizer).items() if key not in ("state", "param_groups", "step")}
    vars(clone).update(copy.deepcopy(attributes, shared), state=defaultdict(dict))
    return clone
