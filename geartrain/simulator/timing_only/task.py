"""Simulated training from a model's traced costs, in wall-clock time that depends on layer count, not layer size.

Its proxy model lives on the meta device and has the workload's parameter names, shapes and order. Forward and backward
add each layer's simulated time, and gradients become ready in the same order and at the same times as in the real
model. The optimizer adds the time of the update without running operators, so nothing is counted twice.

By default, the backward pass is recorded once and replayed (`geartrain.simulator.timing_only.backward_recorder`). This
gives bit-identical times in a quarter of the real time, so a thousand ranks run in seconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import OpCostSequence, add_simulated_op_time, add_simulated_op_times
from geartrain.common.errors import TaskError
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import post_accumulate_grad_hooks, without_dispatch_modes
from geartrain.common.torch_compat.introspection import has_backward_hooks, has_forward_hooks
from geartrain.core.model.analysis.structure import Block
from geartrain.core.splits import shard_range
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.simulator.compute.models import backward_op_cost, forward_op_cost, optimizer_step_op_cost
from geartrain.simulator.timing_only.backward_recorder import GradState, RecordedBackwardCosts, record_backward_costs
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Layer, Workload

_DTYPES = {"fp64": torch.float64, "fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True)
class _LayerGroup:
    """A layer with parameters and the parameterless layers after it, merged into one autograd node.

    Timing is unaffected, because backward runs those later layers before it produces the gradients.
    """

    layers: tuple[Layer, ...]

    @property
    def parameter_names(self) -> tuple[str, ...]:
        return tuple(p.name for layer in self.layers for p in layer.parameters)


def _group_layers(workload: Workload) -> list[_LayerGroup]:
    groups: list[list[Layer]] = []
    for layer in workload.layers:
        if layer.name == UNUSED_PARAMS_LAYER:
            continue
        if layer.parameters or not groups:
            groups.append([])
        groups[-1].append(layer)
    return [_LayerGroup(tuple(group)) for group in groups]


@dataclass(frozen=True)
class _LayerGroupCosts:
    """Operator costs of a group of consecutive layers at one batch size, in execution order."""

    first: bool
    forward: tuple[OpCost, ...]
    backward: tuple[OpCost, ...]


class _SharedLayerCostCache:
    """Layer costs and recorded backward passes, shared by the meta-tensor stand-in models of all simulated ranks."""

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.groups = _group_layers(workload)
        kind = workload.gradient_dtype or workload.dtype
        dtype = _DTYPES.get(kind)
        if dtype is None:
            raise TaskError(
                f"workload {workload.name!r} has the unsupported dtype {kind}; expected one of {', '.join(_DTYPES)}"
            )
        self.dtype = dtype
        self._group_costs: dict[int, tuple[_LayerGroupCosts, ...]] = {}
        self._forwards: dict[int, OpCostSequence] = {}
        self._forward_by_group: dict[int, tuple[OpCostSequence, ...]] = {}
        self._recordings: dict[tuple[int, tuple[GradState, ...]], RecordedBackwardCosts] = {}
        self._checked = False

    def check_parameter_order(self, model: nn.Module) -> None:
        """Raise `TaskError` unless `model` orders its parameters as the traced model does. Checked once."""
        if self._checked:
            return
        for p, (name, _) in zip(self.workload.parameters, model.named_parameters(), strict=True):
            if p.name != name:
                raise TaskError(
                    f"workload {self.workload.name!r} lists {p.name!r} where the module has {name!r}: "
                    "list a module's own parameters before those of its submodules"
                )
        self._checked = True

    def layer_group_costs(self, samples: int) -> tuple[_LayerGroupCosts, ...]:
        """Return the forward and backward operator costs of each layer group, at batch size `samples`."""
        if samples not in self._group_costs:
            workload = self.workload
            self._group_costs[samples] = tuple(
                _LayerGroupCosts(
                    first=group is self.groups[0],
                    forward=tuple(forward_op_cost(workload, layer, samples) for layer in group.layers),
                    backward=tuple(backward_op_cost(workload, layer, samples) for layer in reversed(group.layers)),
                )
                for group in self.groups
            )
        return self._group_costs[samples]

    def forward_costs(self, samples: int) -> OpCostSequence:
        """Return the operator costs of the entire forward pass."""
        if samples not in self._forwards:
            self._forwards[samples] = OpCostSequence(
                tuple(op_cost for costs in self.layer_group_costs(samples) for op_cost in costs.forward)
            )
        return self._forwards[samples]

    def forward_costs_by_group(self, samples: int) -> tuple[OpCostSequence, ...]:
        """Return the forward operator costs of each layer group."""
        if samples not in self._forward_by_group:
            self._forward_by_group[samples] = tuple(
                OpCostSequence(costs.forward) for costs in self.layer_group_costs(samples)
            )
        return self._forward_by_group[samples]

    def recorded_backward(self, samples: int, states: tuple[GradState, ...]) -> RecordedBackwardCosts:
        """Return a replayable backward pass, recorded once per batch size and `(requires_grad, has grad)` flags."""
        recording = self._recordings.get((samples, states))
        if recording is None:
            scratch = TimingOnlyModel(self, recorded=False)
            inputs = torch.empty((samples, 1), device="meta")
            recording = record_backward_costs(scratch, states, lambda: scratch(inputs))
            self._recordings[samples, states] = recording
        return recording


class _SimulatedLayerFunction(torch.autograd.Function):
    """Autograd function that adds a layer group's compute time to the simulated clock and creates its gradients.

    `signal` is a dummy tensor that links consecutive groups in the autograd graph.
    """

    @staticmethod
    def forward(ctx: Any, costs: _LayerGroupCosts, signal: Tensor, *parameters: Tensor) -> Tensor:
        ctx.costs = costs
        # Only their shapes are used, so they need not be saved for backward.
        ctx.shapes = [p.shape if p.requires_grad else None for p in parameters]
        for op_cost in costs.forward:
            add_simulated_op_time(op_cost)
        return torch.empty((), dtype=signal.dtype, device=signal.device)

    @staticmethod
    def backward(ctx: Any, *outputs: Any) -> tuple[Tensor | None, ...]:
        for op_cost in ctx.costs.backward:
            add_simulated_op_time(op_cost)
        output: Tensor = outputs[0]
        input_grad = None if ctx.costs.first else output  # a gradient of the start would cost an addition per step
        # `torch.empty` because `empty_like` takes twenty times as long on the meta device.
        grads = (torch.empty(s, dtype=output.dtype, device="meta") if s is not None else None for s in ctx.shapes)
        return (None, input_grad, *grads)


class _ReplayBackwardFunction(torch.autograd.Function):
    """Autograd function that replays a simulated model's whole recorded backward pass, setting `.grad` directly."""

    @staticmethod
    def forward(ctx: Any, model: TimingOnlyModel, samples: int, start: Tensor) -> Tensor:
        ctx.model = model
        ctx.samples = samples
        return torch.empty((), dtype=start.dtype, device=start.device)

    @staticmethod
    def backward(ctx: Any, *outputs: Any) -> tuple[None, None, None]:
        ctx.model.replay_backward(ctx.samples)
        return None, None, None


class _TimingOnlyModule(nn.Module):
    """An empty stand-in for a submodule of a simulated model, called only to trigger its forward hooks."""

    def forward(self) -> None:
        return


class TimingOnlyModel(nn.Module):
    """A meta-tensor model that has a workload's parameters and advances the simulated clock instead of computing.

    `forward` takes any tensor with the batch along dim 0, ignores its values and returns a scalar loss. A layer's
    modules are called before its simulated time is added, so forward hooks fire in order.

    Args:
        costs: State shared by all proxy models of the workload.
        recorded: Whether to replay a recording instead of running autograd layer by layer.
    """

    def __init__(self, costs: _SharedLayerCostCache, recorded: bool) -> None:
        super().__init__()
        self._costs = costs
        self._recorded = recorded
        workload = costs.workload
        self._proxy_parameters = list[nn.Parameter]()
        modules: dict[str, nn.Module] = {"": self}
        with without_dispatch_modes():  # allocations cost nothing, and intercepting them is slow
            for p in workload.parameters:
                path, _, name = p.name.rpartition(".")
                parameter = nn.Parameter(torch.empty(p.shape, dtype=costs.dtype, device="meta"))
                _get_or_create_module(modules, path).register_parameter(name, parameter)
                self._proxy_parameters.append(parameter)
        costs.check_parameter_order(self)
        owners = (dict.fromkeys(name.rpartition(".")[0] for name in group.parameter_names) for group in costs.groups)
        self._group_modules = [[modules[path] for path in paths if path] for paths in owners]
        # Without an input that requires grad, a first group without parameters would have no backward.
        self._start = torch.empty((), dtype=costs.dtype, device="meta", requires_grad=True)

    def forward(self, inputs: Tensor) -> Tensor:
        samples = len(inputs)
        if self._recorded and all(_can_replay_recorded_backward(p, self._costs.dtype) for p in self._proxy_parameters):
            self._simulate_forward_time(samples)
            replayed: Tensor = _ReplayBackwardFunction.apply(self, samples, self._start)  # type: ignore[no-untyped-call]
            return replayed
        signal = self._start
        parameters = dict(self.named_parameters())
        rows = zip(self._group_modules, self._costs.groups, self._costs.layer_group_costs(samples), strict=True)
        for modules, group, costs in rows:
            for module in modules:
                module()
            group_parameters = (parameters[name] for name in group.parameter_names)
            signal = _SimulatedLayerFunction.apply(costs, signal, *group_parameters)  # type: ignore[no-untyped-call]
        return signal

    def _simulate_forward_time(self, samples: int) -> None:
        """Add the forward pass's time to the simulated clock, in a single call if no module has forward hooks."""
        if not any(has_forward_hooks(module) for modules in self._group_modules for module in modules):
            add_simulated_op_times(self._costs.forward_costs(samples))
            return
        for modules, costs in zip(self._group_modules, self._costs.forward_costs_by_group(samples), strict=True):
            for module in modules:
                module()
            add_simulated_op_times(costs)

    def replay_backward(self, samples: int) -> None:
        """Replay the recorded backward pass: advance the simulated clock, create gradients and call their hooks."""
        parameters = self._proxy_parameters
        states = tuple([(p.requires_grad, p.grad is not None) for p in parameters])
        recording = self._costs.recorded_backward(samples, states)
        for costs, position in recording.grad_events:
            if costs.items:
                add_simulated_op_times(costs)
            parameter = parameters[position]
            if (parameter.grad is not None) is not states[position][1]:
                raise TaskError(
                    "other code set or cleared a gradient during backward, so the recorded step cannot be replayed;\n"
                    "  use TimingOnlyTask(workload, recorded=False)"
                )
            if parameter.grad is None:
                with without_dispatch_modes():
                    parameter.grad = torch.empty(parameter.shape, dtype=parameter.dtype, device="meta")
            for hook in post_accumulate_grad_hooks(parameter):
                hook(parameter)
        if recording.costs_after_last_grad.items:
            add_simulated_op_times(recording.costs_after_last_grad)


def _get_or_create_module(modules: dict[str, nn.Module], path: str) -> nn.Module:
    """Return the submodule at `path`, creating it and its parents if needed."""
    if path not in modules:
        parent, _, name = path.rpartition(".")
        modules[path] = _TimingOnlyModule()
        _get_or_create_module(modules, parent).add_module(name, modules[path])
    return modules[path]


def _can_replay_recorded_backward(parameter: nn.Parameter, dtype: torch.dtype) -> bool:
    """Return whether the parameter still has the recorded dtype, and no tensor hooks."""
    return parameter.dtype == dtype and not has_backward_hooks(parameter)


class TimingOnlySGD(torch.optim.Optimizer):
    """SGD with momentum for meta tensors: allocates state and simulates the update time of parameters with gradients.

    `torch.optim.SGD` takes 8 ms on the 161 meta parameters of ResNet-50, more than the rest of the step.
    """

    def __init__(
        self, params: Iterable[nn.Parameter], workload: Workload, lr: float = 0.1, momentum: float = 0.9
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "dampening": 0.0})
        self._workload = workload

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        loss = None if closure is None else closure()
        numel = 0
        num_tensors = 0
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is None:
                    continue
                numel += p.numel()
                num_tensors += 1
                if "momentum_buffer" not in self.state[p]:
                    with without_dispatch_modes():
                        self.state[p]["momentum_buffer"] = torch.empty(p.shape, dtype=p.dtype, device="meta")
        if numel:
            add_simulated_op_time(optimizer_step_op_cost(self._workload, numel, num_tensors))
        return loss


class _MetaTensorBatches(Batches):
    """Batches of meta tensors that carry only a batch size."""

    def __init__(self, rank: int, num_workers: int, batch: int) -> None:
        if batch < num_workers:
            raise TaskError(f"a global batch of {batch} has less than one sample for each of {num_workers} workers")
        self._local_batch_size = len(shard_range(batch, num_workers, rank))
        self._batch = batch
        self._rank = rank

    def set_local_batch_sizes(self, sizes: Sequence[int]) -> None:
        self._local_batch_size = sizes[self._rank]

    def take(self, num_samples: int | None = None) -> Batch:
        count = self._local_batch_size if num_samples is None else num_samples
        inputs = torch.empty((count, 1), device="meta")
        return Batch.pair(inputs, inputs, count / self._batch)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return


class TimingOnlyTask(Task):
    """A task that simulates training a workload on meta tensors, using SGD with momentum.

    Args:
        workload: Workload to simulate.
        recorded: Whether to record the backward pass once and replay it. The times are the same either way, but
            `torch.autograd.grad` finds gradients only if this is False.

    Use it to estimate step times. It produces no loss values or metrics.

        TimingOnlyTask(get_workload("resnet50")).build_model(seed=0)
    """

    is_timing_only = True

    def __init__(self, workload: Workload, *, recorded: bool = True) -> None:
        self.workload = workload
        self.recorded = recorded
        self._costs = _SharedLayerCostCache(workload)
        self.name = workload.name
        self.source = workload.source

    def build_model(self, seed: int) -> TimingOnlyModel:
        return TimingOnlyModel(self._costs, self.recorded)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        # Some strategies do extra work for SGD's momentum, but not for Adam's.
        momentum = 0.9 if self.workload.recipe.optimizer == "momentum" else 0.0
        return TimingOnlySGD(model.parameters(), self.workload, momentum=momentum)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        loss: Tensor = model(batch.inputs)
        return loss

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        return _MetaTensorBatches(rank, num_workers, batch)

    def sharding_blocks(self, model: nn.Module) -> tuple[Block, ...]:
        return self.workload.blocks
