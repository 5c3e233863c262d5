"""A model in host memory that all ranks of a machine share, of which any device can run one layer group.

The groups are found, verified and run as pipeline stages are. Forward keeps only a group's outputs, so backward can run
on another device, where it first repeats the forward pass with the same random numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import add_simulated_op_time, is_on_simulated_device, untimed
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import host_device_copy_cost
from geartrain.common.options import Option
from geartrain.common.tensor_trees import map_tensors, tensors_in
from geartrain.core.context import Context
from geartrain.core.gradients.backward import weighted_backward
from geartrain.core.layout import BlockPlan, ParallelLayout
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import get_global_rng_state, set_global_rng_state
from geartrain.strategies.model_parallel.execution.fsdp_sharding import ModelWithLoss
from geartrain.strategies.model_parallel.execution.model_analysis import (
    ModelAnalysis,
    build_meta_model,
    validate_layout_before_launch,
)
from geartrain.strategies.model_parallel.execution.pipeline_stages import (
    PipelineChunkRunner,
    StagePartition,
    make_placeholder_tensor,
    with_shapes,
)

_ALIGNMENT_BYTES = 64


@dataclass
class StepInProgress:
    """The state of an unfinished training step, passed between the ranks that run the model's layer groups.

    Attributes:
        rng_states: The global generators' state before forward, and after each block that has run.
        output_shapes: The output shapes of those blocks.
        has_gradient: Names of the parameters that have received a gradient.
        loss, items: As in `BatchLoss`, once the last group has run.
    """

    batch: Batch
    loss_scale: float
    rng_states: list[dict[str, Any]]
    output_shapes: list[list[torch.Size]] = field(default_factory=list)
    has_gradient: set[str] = field(default_factory=set)
    loss: float | None = None
    items: float | None = None


def check_layer_groups(task: Task, num_groups: int) -> None:
    """Raise `StrategyError` if the task's model cannot be split into `num_groups` groups of layers."""
    try:
        validate_layout_before_launch(task, _layer_group_layout(num_groups), num_groups, splits_optimizer=False)
    except StrategyError as error:
        # Drop the advice, which names options of the pipeline strategy.
        reason = str(error).splitlines()[0].partition("; give")[0]
        raise StrategyError(
            "{} does not split into {} layer groups: {}\n"
            "  give fewer {}, or leave that option out to keep each model on one device",
            task.name,
            num_groups,
            reason,
            Option("layer_groups"),
        ) from error


def _layer_group_layout(num_groups: int) -> ParallelLayout:
    """Return the offloaded pipeline whose stages serve as layer groups."""
    return ParallelLayout(mesh=(("pp", num_groups),), default=BlockPlan(cpu_offload=True), num_microbatches=num_groups)


class OffloadedModel:
    """One rank's handle to a model in shared host memory. All ranks must create it together.

    Args:
        prefix: Start of the paths of private files through which ranks pass batches and activations.
        verify: Whether to check that the groups reproduce the unsplit model.

    Attributes:
        state: The parameters and buffers by name. They are zero until a rank fills them.
        gradients: The gradients of the trainable parameters by name.
    """

    @untimed()
    def __init__(self, ctx: Context, task: Task, num_groups: int, prefix: Path, *, verify: bool) -> None:
        self._task = task
        self._device = ctx.device
        self._prefix = prefix
        deferred = build_meta_model(task, ctx.seed, ctx.device)
        analysis = ModelAnalysis(task, deferred, _layer_group_layout(num_groups), num_groups, ctx.device)
        if verify:
            analysis.verify_stages()
        deferred.free_recorded_init()
        assert analysis.partition is not None, "there are at least two groups"
        self._model = analysis.model
        self._partition = analysis.partition
        tensors = dict(analysis.named_state_tensors())
        self.state = _allocate_shared_memory_like(ctx, tensors)
        trainable = {name: value for name, value in tensors.items() if value.requires_grad}
        self.gradients = _allocate_shared_memory_like(ctx, trainable)
        # These stand in for the parameters of the groups that are not running.
        self._placeholders = {}
        for name, parameter in self._model.named_parameters():
            self._placeholders[name] = make_placeholder_tensor(parameter, ctx.device)

    def _is_buffer(self, name: str) -> bool:
        return name not in self._placeholders

    def layer_group_tensors(self, group: int) -> dict[str, Tensor]:
        """Return the host tensors that a device needs to run `group`: its parameters, and all buffers."""
        users = self._partition.chunks_of
        return {name: value for name, value in self.state.items() if self._is_buffer(name) or group in users[name]}

    @untimed()
    def write_shared_value(self, name: str, value: Any) -> None:
        """Store `value` where the rank that runs one of the model's later layer groups can read it."""
        torch.save(value, f"{self._prefix}-{name}", pickle_module=cloudpickle)

    @untimed()
    def read_shared_value(self, name: str) -> Any:
        """Return the last value that any rank has stored under `name`."""
        return torch.load(f"{self._prefix}-{name}", weights_only=False)

    def run_layer_group(self, group: int, copies: Sequence[Tensor], *, backward: bool) -> dict[str, Tensor]:
        """Run forward, or forward and backward, of a layer group, given device `copies` of `layer_group_tensors`.

        Returns the gradients that are still on the device, by name. Pass them to `store_gradients`.
        """
        step = self.read_shared_value("step")
        names = list(self.layer_group_tensors(group))
        tensors = {f"model.{name}": placeholder for name, placeholder in self._placeholders.items()}
        for name, copy in zip(names, copies, strict=True):
            tensors[f"model.{name}"] = copy.requires_grad_(name in self.gradients)

        counters = _numeric_attributes(self._model)
        # Backward runs inside `functional_call` too, in case the model recomputes activations.
        run = partial(self._run_forward_and_backward, group, step, backward)
        torch.func.functional_call(ModelWithLoss(self._model), tensors, (run,))
        self._check_counters_unchanged(counters)

        gradients = {}
        # Only the repeated forward pass updates buffers, so that both passes start from the same values.
        if backward:
            # `functional_call` has written buffers that forward replaced back into `tensors`.
            gradients = self._collect_results(group, step, {name: tensors[f"model.{name}"] for name in names})
        self.write_shared_value("step", step)
        return gradients

    def _check_counters_unchanged(self, before: Mapping[str, float]) -> None:
        changed = before.items() - _numeric_attributes(self._model).items()
        if changed:
            name, _ = min(changed)
            raise StrategyError(
                "forward changes the Python attribute {}, which cannot follow the model to another device.\n"
                "  register it as a buffer, or leave out {}",
                name,
                Option("layer_groups"),
            )

    def _collect_results(self, group: int, step: StepInProgress, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Copy a group's buffers and its gradients of tied weights to the host, and return its other gradients."""
        gradients = {}
        for name, tensor in tensors.items():
            is_only_user = self._partition.chunks_of[name] == [group]
            if self._is_buffer(name) and is_only_user:
                self._copy_to_host(self.state[name], tensor, accumulate=False)
            elif name in self.gradients and tensor.grad is not None:
                if is_only_user:
                    gradients[name] = tensor.grad
                else:  # it cannot be copied in the background, because the next work item may add to it
                    self._copy_to_host(self.gradients[name], tensor.grad, accumulate=name in step.has_gradient)
                step.has_gradient.add(name)
        return gradients

    def store_gradients(self, gradients: dict[str, Tensor]) -> None:
        """Move `gradients` to the host, and remove each from the dict to free its device memory."""
        for name in list(gradients):
            self._copy_to_host(self.gradients[name], gradients.pop(name), accumulate=False)

    def _run_forward_and_backward(self, group: int, step: StepInProgress, backward: bool) -> None:
        inputs = []
        if group > 0:
            inputs = _move_as_leaf_tensors(self.read_shared_value(f"inputs-{group}"), self._device)
        runner = _RngRestoringChunkRunner(self._partition, self._device, step)
        loss = partial(self._compute_loss, step)
        with runner.intercepting_blocks(self._model):
            outputs = runner.run(group, loss, inputs, runner.completed_block_meta_outputs(), seed=0)
        if not backward:
            self.write_shared_value(f"inputs-{group + 1}", _move_as_leaf_tensors(outputs, "cpu"))
            return

        if group == self._partition.num_chunks - 1:
            weight = 0.0 if step.items == 0 else step.loss_scale  # a batch may have no labeled tokens
            weighted_backward(outputs[0], weight)
        else:
            gradients = _move_as_leaf_tensors(self.read_shared_value("gradients"), self._device)
            if gradients:
                torch.autograd.backward([outputs[index] for index in gradients], list(gradients.values()))
        gradients = {index: value.grad for index, value in enumerate(inputs) if value.grad is not None}
        self.write_shared_value("gradients", _move_as_leaf_tensors(gradients, "cpu"))

    def _compute_loss(self, step: StepInProgress) -> Tensor:
        with untimed():
            batch = step.batch.map(lambda tensor: tensor.to(self._device, copy=True))  # forward may modify it
            set_global_rng_state(step.rng_states[0])
        loss = self._task.compute_loss(self._model, batch)
        step.loss = loss.mean.item()
        step.items = None if loss.items is None else float(loss.items)
        step.rng_states.append(get_global_rng_state())
        return loss.mean

    def _copy_to_host(self, target: Tensor, value: Tensor, *, accumulate: bool) -> None:
        if value.is_sparse or value.shape != target.shape:
            raise StrategyError(
                "sparse gradients and resized buffers cannot be offloaded; leave out {}", Option("layer_groups")
            )
        value = _move_as_leaf_tensors(value.detach(), "cpu")
        with untimed():
            if accumulate:
                target.add_(value)
            else:
                target.copy_(value)


class _RngRestoringChunkRunner(PipelineChunkRunner):
    """Runs a layer group, restoring the RNG state after each skipped block so dropout matches the unsplit model."""

    def __init__(self, partition: StagePartition, device: torch.device, step: StepInProgress) -> None:
        super().__init__(partition, device)
        self._step = step

    def completed_block_meta_outputs(self) -> list[Any]:
        """Return the outputs of the blocks that have run in this step, as meta tensors."""
        outputs = []
        for call, shapes in zip(self._partition.calls, self._step.output_shapes, strict=False):
            outputs.append(with_shapes(call.output, shapes))
        return outputs

    def _call_block(self, name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        assert self._pass is not None, "blocks are intercepted only in forward"
        output = self._run_or_skip_block(self._pass, name, partial(run, *args, **kwargs))
        step = self._step
        if self._pass.block_call_index > len(step.output_shapes):  # the block has run for the first time
            step.output_shapes.append([tensor.shape for tensor in tensors_in(output)])
            step.rng_states.append(get_global_rng_state())
        else:
            set_global_rng_state(step.rng_states[self._pass.block_call_index])
        return output


def _move_as_leaf_tensors(tensors: Any, device: torch.device | str) -> Any:
    """Move nested tensors between host and device, as new leaves of autograd. The caller waits for the copy."""
    if torch.device(device).type == "cpu":
        nbytes = sum(tensor.nbytes for tensor in tensors_in(tensors) if is_on_simulated_device(tensor))
        add_simulated_op_time(host_device_copy_cost(nbytes))
    return map_tensors(tensors, lambda tensor: tensor.detach().to(device).requires_grad_(tensor.requires_grad))


def _allocate_shared_memory_like(ctx: Context, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return zeros in shared host memory, with the shapes, dtypes and memory formats of `like`."""
    offsets = {}
    total = 0
    for name, tensor in like.items():
        offsets[name] = total
        total += tensor.nbytes
        total += -total % _ALIGNMENT_BYTES
    memory = ctx.tensor_shared_within_node(torch.empty(total, dtype=torch.uint8))

    tensors = {}
    for name, offset in offsets.items():
        meta = torch.empty_like(like[name], device="meta")  # has the same memory format, without gaps
        flat = memory[offset : offset + meta.nbytes].view(meta.dtype)
        tensors[name] = flat.as_strided(meta.shape, meta.stride())
    return tensors


def _numeric_attributes(model: nn.Module) -> dict[str, float]:
    attributes = {}
    for path, module in model.named_modules():
        for name, value in vars(module).items():
            if isinstance(value, int | float):
                attributes[f"{path or 'model'}.{name}"] = value
    return attributes
