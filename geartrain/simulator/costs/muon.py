"""The cost of `MuonWithAdamW` as the inner optimizer of `local_sgd`."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.compute_accounting import untimed
from geartrain.core.optim.muon import MuonWithAdamW
from geartrain.simulator.capture.kernel_fit import KernelCostFitter
from geartrain.simulator.capture.op_cost import record_op_costs
from geartrain.simulator.workload.spec import ParameterSpec, Workload

_workloads: LRUCache[Workload] = LRUCache(16)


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

    def step() -> None:
        with untimed():  # `record_op_costs` turns timing back on, which would advance a simulated rank's clock
            optimizer.step()

    record_op_costs(step)  # the first step also allocates the state
    operators = [op for op in record_op_costs(step) if op.num_kernels]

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
    """Apply the rule of `geartrain.core.optim.muon.hidden_matrices` to the layers of a workload."""
    matrices_by_layer = []
    for layer in workload.layers:
        matrices = [spec for spec in layer.parameters if len(spec.shape) == 2]
        if matrices and not any("embedding" in kernel.op for kernel in layer.forward_kernels):
            matrices_by_layer.append(matrices)
    # An output layer that is tied to the embedding is listed only there.
    if not any(block.tied_parameters for block in workload.blocks):
        matrices_by_layer = matrices_by_layer[:-1]
    return {spec for matrices in matrices_by_layer for spec in matrices}
