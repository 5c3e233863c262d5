"""A model in host memory that all ranks of a machine share, of which any device can run one layer group.

The groups are found, verified and run as pipeline stages are. Forward keeps only a group's outputs, so backward can run
on another device, where it first repeats the forward pass with the same random numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import cloudpickle
import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.layout.fsdp_sharding import ModelWithLoss
from geartrain.distributed.parallel.layout.model_analysis import (
    ModelAnalysis,
    build_meta_model,
    validate_layout_before_launch,
)
from geartrain.distributed.parallel.layout.pipeline_stages import (
    PipelineChunkRunner,
    StagePartition,
    make_placeholder_tensor,
)
from geartrain.perf.capture.compute_accounting import add_simulated_op_time, uncharged
from geartrain.perf.capture.memory_tracker import map_tensors, tensors_in
from geartrain.perf.compute.host_work import host_device_copy_cost
from geartrain.perf.layout import BlockPlan, ParallelLayout
from geartrain.training.core.backward import weighted_backward
from geartrain.training.core.context import Context
from geartrain.training.task.batch import Batch
from geartrain.training.task.definition import Task
from geartrain.training.task.rng import get_global_rng_state, set_global_rng_state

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
        reason = str(error).splitlines()[0].partition("; give")[0]
        raise StrategyError(
            f"{task.name} does not split into {num_groups} layer groups: {reason}\n"
            "  give fewer --layer-groups, or leave that option out to keep each model on one device"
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

    @uncharged()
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
        self.gradients = _allocate_shared_memory_like(
            ctx, {name: value for name, value in tensors.items() if value.requires_grad}
        )
        self._placeholders = {
            name: make_placeholder_tensor(value, ctx.device) for name, value in self._model.named_parameters()
        }

    def layer_group_tensors(self, group: int) -> dict[str, Tensor]:
        """Return the host tensors that a device needs to run `group`: its parameters, and all buffers."""
        users = self._partition.chunks_of
        parameters = self._placeholders
        return {name: value for name, value in self.state.items() if name not in parameters or group in users[name]}

    @uncharged()
    def write_shared_value(self, name: str, value: Any) -> None:
        """Store `value` where the rank that runs one of the model's later layer groups can read it."""
        torch.save(value, f"{self._prefix}-{name}", pickle_module=cloudpickle)

    @uncharged()
    def read_shared_value(self, name: str) -> Any:
        """Return the last value that any rank has stored under `name`."""
        return torch.load(f"{self._prefix}-{name}", weights_only=False)

    def run_layer_group(self, group: int, copies: Sequence[Tensor], *, backward: bool) -> dict[str, Tensor]:
        """Run forward, or forward and backward, of a layer group, given device `copies` of `layer_group_tensors`.

        Returns the gradients that are still on the device, by name. Pass them to `store_gradients`.
        """
        step = self.read_shared_value("step")
        counters = _numeric_attributes(self._model)
        names = list(self.layer_group_tensors(group))
        loaded = {name: copy.requires_grad_(name in self.gradients) for name, copy in zip(names, copies, strict=True)}
        tensors = {f"model.{name}": value for name, value in (self._placeholders | loaded).items()}
        run = partial(self._run_forward_and_backward, group, step, backward)
        torch.func.functional_call(ModelWithLoss(self._model), tensors, (run,))
        if changed := counters.items() - _numeric_attributes(self._model).items():
            raise StrategyError(
                f"forward changes the Python attribute {min(changed)[0]}, which cannot follow the model to another "
                "device.\n  register it as a buffer, or leave out --layer-groups"
            )
        gradients = {}
        # Only the repeated forward pass updates buffers, so that both passes start from the same values.
        for name in names if backward else ():
            value = tensors[f"model.{name}"]
            if name not in self._placeholders and self._partition.chunks_of[name] == [group]:
                self._copy_to_host(self.state[name], value, accumulate=False)
            elif name in self.gradients and value.grad is not None:
                if self._partition.chunks_of[name] == [group]:
                    gradients[name] = value.grad
                else:  # the next work item may add to it
                    self._copy_to_host(self.gradients[name], value.grad, accumulate=name in step.has_gradient)
                step.has_gradient.add(name)
        self.write_shared_value("step", step)
        return gradients

    def store_gradients(self, gradients: dict[str, Tensor]) -> None:
        """Move `gradients` to the host, and remove each from the dict to free its device memory."""
        for name in list(gradients):
            self._copy_to_host(self.gradients[name], gradients.pop(name), accumulate=False)

    def _run_forward_and_backward(self, group: int, step: StepInProgress, backward: bool) -> None:
        inputs = _move_as_leaf_tensors(self.read_shared_value(f"inputs-{group}"), self._device) if group else []
        runner = _RngRestoringChunkRunner(self._partition, self._device, step)
        with runner.intercepting_blocks(self._model):
            outputs = runner.run(
                group, partial(self._compute_loss, step), inputs, runner.completed_block_meta_outputs(), seed=0
            )
        if not backward:
            self.write_shared_value(f"inputs-{group + 1}", _move_as_leaf_tensors(outputs, "cpu"))
            return
        if group == self._partition.num_chunks - 1:
            weighted_backward(outputs[0], step.loss_scale if step.items != 0 else 0.0)
        elif gradients := _move_as_leaf_tensors(self.read_shared_value("gradients"), self._device):
            torch.autograd.backward([outputs[index] for index in gradients], list(gradients.values()))
        gradients = {index: value.grad for index, value in enumerate(inputs) if value.grad is not None}
        self.write_shared_value("gradients", _move_as_leaf_tensors(gradients, "cpu"))

    def _compute_loss(self, step: StepInProgress) -> Tensor:
        with uncharged():
            batch = step.batch.map(lambda tensor: tensor.to(self._device, copy=True))  # forward may modify it
            set_global_rng_state(step.rng_states[0])
        loss = self._task.compute_loss(self._model, batch)
        step.loss = loss.mean.item()
        step.items = loss.items
        step.rng_states.append(get_global_rng_state())
        return loss.mean

    def _copy_to_host(self, target: Tensor, value: Tensor, *, accumulate: bool) -> None:
        if value.is_sparse or value.shape != target.shape:
            raise StrategyError("sparse gradients and resized buffers cannot be offloaded; leave out --layer-groups")
        value = _move_as_leaf_tensors(value.detach(), "cpu")
        with uncharged():
            (target.add_ if accumulate else target.copy_)(value)


class _RngRestoringChunkRunner(PipelineChunkRunner):
    """Runs a layer group, restoring the RNG state after each skipped block so dropout matches the unsplit model."""

    def __init__(self, partition: StagePartition, device: torch.device, step: StepInProgress) -> None:
        super().__init__(partition, device)
        self._step = step

    def completed_block_meta_outputs(self) -> list[Any]:
        """Return the outputs of the blocks that have run in this step, as meta tensors."""
        shapes = (shape for block_shapes in self._step.output_shapes for shape in block_shapes)
        calls = self._partition.calls[: len(self._step.output_shapes)]
        return [map_tensors(call.output, lambda meta: meta.new_empty(next(shapes))) for call in calls]

    def _call_block(self, name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        assert self._pass is not None, "blocks are intercepted only in forward"
        output = self._run_or_skip_block(self._pass, name, partial(run, *args, **kwargs))
        step = self._step
        if self._pass.block_call_index > len(step.output_shapes):
            step.output_shapes.append([tensor.shape for tensor in tensors_in(output)])
            step.rng_states.append(get_global_rng_state())
        else:
            set_global_rng_state(step.rng_states[self._pass.block_call_index])
        return output


def _move_as_leaf_tensors(tensors: Any, device: torch.device | str) -> Any:
    """Move nested tensors between host and device, as new leaves of autograd. The caller waits for the copy."""
    if torch.device(device).type == "cpu":
        add_simulated_op_time(
            host_device_copy_cost(sum(tensor.nbytes for tensor in tensors_in(tensors) if tensor.is_cpu))
        )
    return map_tensors(tensors, lambda tensor: tensor.detach().to(device).requires_grad_(tensor.requires_grad))


def _allocate_shared_memory_like(ctx: Context, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return zeros in shared host memory, with the shapes, dtypes and memory formats of `like`."""
    *offsets, total = accumulate((t.nbytes + -t.nbytes % _ALIGNMENT_BYTES for t in like.values()), initial=0)
    memory = ctx.tensor_shared_within_node(torch.empty(total, dtype=torch.uint8))
    metas = (torch.empty_like(tensor, device="meta") for tensor in like.values())
    return {
        name: memory[offset : offset + meta.nbytes].view(meta.dtype).as_strided(meta.shape, meta.stride())
        for name, meta, offset in zip(like, metas, offsets, strict=True)
    }


def _numeric_attributes(model: nn.Module) -> dict[str, float]:
    return {
        f"{path or 'model'}.{name}": value
        for path, module in model.named_modules()
        for name, value in vars(module).items()
        if isinstance(value, int | float)
    }
