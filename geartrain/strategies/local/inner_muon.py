"""Replaces the optimizer of a task or a workload with `MuonWithAdamW`, for DiLoCo's option `inner_optimizer`."""

from __future__ import annotations

import copy
from dataclasses import replace

import torch
from torch import nn
from torch.optim import Adam, AdamW, Optimizer

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.errors import StrategyError
from geartrain.simulator.capture.kernel_fit import KernelCostFitter
from geartrain.simulator.capture.op_cost import record_op_costs
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.simulator.workload.spec import ParameterSpec, Workload
from geartrain.training.core.sparse_gradients import reject_sparse_gradients
from geartrain.training.muon import MuonWithAdamW
from geartrain.training.task.definition import Task

_workloads: LRUCache[Workload] = LRUCache(16)


def _has_transferable_options(optimizer: Optimizer) -> bool:
    return isinstance(optimizer, Adam | AdamW | MuonWithAdamW)


def task_with_muon(task: Task) -> Task:
    """Return a copy of `task` that trains the same parameters with `MuonWithAdamW`, on the same schedule."""
    if isinstance(task, TimingOnlyTask):
        return TimingOnlyTask(workload_with_muon(task.workload), recorded=task.recorded)

    def build_optimizer(model: nn.Module) -> Optimizer:
        original = task.build_optimizer(model)
        if isinstance(original, MuonWithAdamW):
            return original
        keys = ["params"]
        if _has_transferable_options(original):
            keys += ["lr", "weight_decay", "betas", "eps"]
        groups = []
        for group in original.param_groups:
            groups.append({key: group[key] for key in keys})
        return MuonWithAdamW(model, groups)

    changed = copy.copy(task)
    object.__setattr__(changed, "build_optimizer", build_optimizer)  # a subclass may be frozen
    return changed


def check_muon_fits(task: Task, strategy: str) -> None:
    """Raise `StrategyError` if Muon would update nothing, or the task cannot train with it."""
    if isinstance(task, TimingOnlyTask):
        # Fill the cache now. On a simulated rank, the recording would be charged as that rank's compute time.
        workload_with_muon(task.workload)
        return
    model = task.build_model(0)
    reject_sparse_gradients(model, strategy)
    optimizer = task_with_muon(task).build_optimizer(model)
    matrices: list[nn.Parameter] = []
    for group in optimizer.param_groups:
        if group["use_muon"]:
            matrices += group["params"]
    if not any(parameter.requires_grad for parameter in matrices):
        raise StrategyError(
            f"{strategy}: the model trains no matrices besides embeddings and its output layer, so Muon would update "
            "nothing.\n  leave out inner_optimizer"
        )
    try:
        task.build_scheduler(optimizer)
    except ValueError as error:
        raise StrategyError(
            f"{strategy} splits the optimizer's parameter groups, and the task's schedule does not fit them: {error}\n"
            "  give all groups one schedule, or give the task a geartrain.MuonWithAdamW as its optimizer"
        ) from error


def muon_warnings(task: Task) -> tuple[str, ...]:
    """Return a warning if Muon cannot take over the task's learning rate."""
    original = task.build_optimizer(task.build_model(0))
    if _has_transferable_options(original):
        return ()
    return (f"the learning rate of the task's {type(original).__name__} does not suit Muon, which uses 0.001 instead",)


def workload_with_muon(workload: Workload) -> Workload:
    """Return `workload` with the operators and the state of `MuonWithAdamW`, recorded on meta tensors."""
    return _workloads.get_or_compute(IdentityKey(workload), lambda: _record_muon(workload))


def _record_muon(workload: Workload) -> Workload:
    hidden = _hidden_matrices(workload)
    groups = []
    state_numel = 0
    for spec in workload.parameters:
        parameter = nn.Parameter(torch.empty(spec.shape, device="meta"))
        parameter.grad = torch.empty_like(parameter)
        groups.append({"params": [parameter], "use_muon": spec in hidden})
        state_numel += spec.numel if spec in hidden else 2 * spec.numel
    optimizer = MuonWithAdamW(nn.Module(), groups)
    record_op_costs(optimizer.step)  # the first step also allocates the state
    operators = [op for op in record_op_costs(optimizer.step) if op.num_kernels]

    state = 4 * state_numel / workload.gradient_bytes
    if workload.element_size < 4:  # the earlier state may include master weights, which stay
        state = max(state, workload.optimizer_state)
    return replace(
        workload,
        optimizer_state=state,
        update_flop=sum(op.flop for op in operators) / workload.num_parameters,
        update_traffic=sum(op.nbytes for op in operators) / workload.gradient_bytes,
        update_kernels=sum(op.num_kernels for op in operators),
        # The update does not depend on the batch size, so the same operators stand for any two sizes.
        update_operations=KernelCostFitter((1, 2)).fit_kernels(operators, operators),
    )


def _hidden_matrices(workload: Workload) -> set[ParameterSpec]:
    """Apply the rule of `geartrain.training.muon.hidden_matrices` to the layers of a workload."""
    matrices_by_layer = []
    for layer in workload.layers:
        matrices = [spec for spec in layer.parameters if len(spec.shape) == 2]
        if matrices and not any("embedding" in kernel.op for kernel in layer.forward_kernels):
            matrices_by_layer.append(matrices)
    # An output layer that is tied to the embedding is listed only there.
    if not any(block.tied_parameters for block in workload.blocks):
        matrices_by_layer = matrices_by_layer[:-1]
    return {spec for matrices in matrices_by_layer for spec in matrices}
