"""Tracing of a module into a `Workload` by running one step on the meta device.

Each operator belongs to the leaf module that runs it, or to a separate layer if there is none (a residual add, the
loss). A backward operator belongs to the layer that created its autograd node. The step is traced at two batch sizes,
and a linear fit separates fixed from per-sample costs.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode

from geartrain.common.errors import TaskError, UntraceableTaskError
from geartrain.common.op_cost import OpCost
from geartrain.common.tensor_trees import storage_key, tensors_in
from geartrain.common.usercode.stack_frames import as_user_error
from geartrain.core.gradients.sparse_gradients import modules_with_sparse_gradients
from geartrain.core.model.analysis.allocations import AllocationTracker
from geartrain.core.model.analysis.model_blocks import trace_blocks
from geartrain.core.model.analysis.structure import Block, SequenceParallelBlock, TensorParallelLinearPair
from geartrain.core.model.analysis.tp_analysis import analyze_tensor_parallelism
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.rng import fork_rng
from geartrain.simulator.capture.kernel_fit import KernelCostFitter
from geartrain.simulator.capture.memory_tracker import StepMemoryTracker, fit_live_bytes, fit_step_memory
from geartrain.simulator.capture.op_cost import (
    ZERO_COST,
    ExecutedOp,
    OpCostCache,
    OpRecorder,
    dtype_key,
    has_cost_formula,
)
from geartrain.simulator.capture.trace_errors import explain_trace_errors
from geartrain.simulator.models.tracing.meta_device import MetaShapeCache, check_models_fit_in_ram
from geartrain.simulator.models.tracing.meta_device import OptimizerFactory as OptimizerFactory
from geartrain.simulator.models.tracing.meta_device import StepFn as StepFn
from geartrain.simulator.models.tracing.meta_device import copy_to_meta as copy_to_meta
from geartrain.simulator.models.tracing.sequential_blocks import sequential_blocks
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Layer, ParameterSpec, TrainingRecipe, Workload
from geartrain.simulator.workload.transforms import with_peak_envelopes

_TRACE_BATCH_SIZES = (2, 4)  # not 1: a batch of one takes other paths in some operations


@dataclass
class _OpCostTotals:
    flop: float = 0.0
    nbytes: float = 0.0
    num_kernels: int = 0
    op_costs: list[OpCost] = field(default_factory=list)

    def add(self, op_cost: OpCost) -> None:
        self.flop += op_cost.flop
        self.nbytes += op_cost.nbytes
        self.num_kernels += op_cost.num_kernels
        if op_cost.num_kernels:
            self.op_costs.append(op_cost)


@dataclass(eq=False)
class _LayerRecord:
    """One layer's traced costs and memory. `parameters` holds the indices of the parameters that it uses first."""

    name: str
    forward: _OpCostTotals = field(default_factory=_OpCostTotals)
    backward: _OpCostTotals = field(default_factory=_OpCostTotals)
    activation_bytes: int = 0
    forward_live_bytes: list[int] = field(default_factory=list)
    backward_live_bytes: list[int] = field(default_factory=list)
    parameters: list[int] = field(default_factory=list)

    @property
    def is_empty(self) -> bool:
        return not (self.forward.num_kernels or self.backward.num_kernels or self.parameters)


class _AutogradNodeToLayerMap:
    """Maps each autograd node to the layer that created it.

    Holding the nodes keeps their Python identity stable, so that a revisited node is recognized.
    """

    def __init__(self, indices: Mapping[Tensor, int]) -> None:
        self.owners: dict[Any, _LayerRecord] = {}
        self._indices = indices

    def assign_nodes_to_layer(self, value: Any, record: _LayerRecord) -> None:
        """Attribute the autograd nodes behind `value` that belong to no layer yet to the layer `record`."""
        stack = [tensor.grad_fn for tensor in tensors_in(value)]
        while stack:
            node = stack.pop()
            if node is None or node in self.owners:
                continue
            self.owners[node] = record
            variable = getattr(node, "variable", None)  # only a node that accumulates a gradient has one
            if variable is not None and variable in self._indices:
                record.parameters.append(self._indices[variable])
            stack.extend(before for before, _ in node.next_functions)


class _TrainingStepTracer:
    """Records the operator costs and memory of each layer during one forward and backward pass."""

    def __init__(self, module: nn.Module, costs: OpCostCache) -> None:
        self.records: list[_LayerRecord] = []
        self.in_backward = False
        self.operators: dict[str, Any] = {}
        self._costs = costs
        self._module = module
        self._calls: list[tuple[str, _LayerRecord]] = []
        trainable = [p for p in module.parameters() if p.requires_grad]
        self._graph = _AutogradNodeToLayerMap({p: index for index, p in enumerate(trainable)})
        self._counted_storages = {storage_key(t) for t in (*module.parameters(), *module.buffers())}
        self.memory = StepMemoryTracker(module, self._record_live_bytes)
        self.current = self._new_layer_record("(loss)")

    def _new_layer_record(self, name: str) -> _LayerRecord:
        record = _LayerRecord(name)
        self.records.append(record)
        return record

    def run(self, step: StepFn, samples: int) -> None:
        """Trace the forward and backward pass at batch size `samples`."""
        with ExitStack() as stack:
            for name, module in _modules_with_layers(self._module):
                for handle in self._register_hooks(name, module):
                    stack.callback(handle.remove)
            stack.enter_context(torch.enable_grad())
            stack.enter_context(saved_tensors_hooks(self._pack_saved_tensor, lambda tensor: tensor))
            stack.callback(self.memory.close)
            stack.enter_context(self.memory)
            stack.enter_context(OpRecorder(self._record_op, costs=self._costs))
            with _FunctionTracingMode(self):
                loss = step(self._module, samples)
            self.assign_nodes_to_current_layer(loss)
            self._enter_backward(loss)

    def _enter_backward(self, loss: Tensor) -> None:
        if loss.numel() != 1 or loss.grad_fn is None:
            raise TaskError(
                f"the loss must be a scalar that depends on trainable parameters, got shape {tuple(loss.shape)}"
            )
        self.in_backward = True
        self.memory.begin_backward()
        # The hooks must be removed: the garbage collector cannot free a cycle through autograd nodes.
        with ExitStack() as hooks:
            for node, record in self._graph.owners.items():
                hooks.enter_context(node.register_prehook(lambda _, record=record: setattr(self, "current", record)))
            loss.backward()

    def _register_hooks(self, name: str, module: nn.Module) -> Iterator[Any]:
        leaf = _is_one_layer(module)

        def before(_: nn.Module, inputs: Any) -> None:
            self.assign_nodes_to_current_layer(inputs)
            self._calls.append((name, self.current))
            self.current = self._new_layer_record(name if leaf else _functional_layer_name(name))

        def after(_: nn.Module, inputs: Any, output: Any) -> None:
            self.assign_nodes_to_current_layer(output)
            self._calls.pop()
            # Later operators get a new record, because their backward runs before this module's.
            self.current = self._new_layer_record(
                _functional_layer_name(self._calls[-1][0]) if self._calls else "(loss)"
            )

        yield module.register_forward_pre_hook(before)
        yield module.register_forward_hook(after)

    def assign_nodes_to_current_layer(self, value: Any) -> None:
        self._graph.assign_nodes_to_layer(value, self.current)

    def _record_op(self, op: ExecutedOp) -> None:
        if op.cost is ZERO_COST:
            return
        self.operators[op.cost.name] = op.func
        totals = self.current.backward if self.in_backward else self.current.forward
        totals.add(op.cost)

    def _record_live_bytes(self, nbytes: int) -> None:
        if self.in_backward:
            self.current.backward_live_bytes.append(nbytes)
        else:
            self.current.forward_live_bytes.append(nbytes)

    def _pack_saved_tensor(self, tensor: Tensor) -> Tensor:
        """Count each storage saved for backward once, and detach the tensor to avoid a reference cycle.

        Keeping weak references prevents the address of a freed storage from being reused.
        """
        storage = tensor.untyped_storage()
        ref = StorageWeakRef(storage)
        if ref not in self._counted_storages:
            self._counted_storages.add(ref)
            self.current.activation_bytes += storage.nbytes()
        return tensor.detach()


class _FunctionTracingMode(TorchFunctionMode):
    """Passes the outputs of torch functions to the tracer, which attributes their `grad_fn` to the running layer."""

    def __init__(self, tracer: _TrainingStepTracer) -> None:
        super().__init__()
        self._tracer = tracer

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        self._tracer.assign_nodes_to_current_layer(out)
        return out


def _is_one_layer(module: nn.Module) -> bool:
    """Return whether a module is a leaf, a layer with PEFT's adapters, or the stacked experts of Transformers."""
    is_leaf = all(isinstance(child, nn.ParameterList) for child in module.children())
    return is_leaf or hasattr(module, "lora_A") or isinstance(getattr(module, "down_proj", None), nn.Parameter)


def _modules_with_layers(model: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return the named modules of a model, except the parts of those that count as one layer."""
    parts = set[nn.Module]()
    for module in filter(_is_one_layer, model.modules()):
        parts.update(part for part in module.modules() if part is not module)
    return [(name, module) for name, module in model.named_modules() if module not in parts]


def _functional_layer_name(parent: str) -> str:
    return f"{parent}.(functional)" if parent else "(functional)"


def trace_step(
    module: nn.Module,
    step: StepFn,
    *,
    name: str,
    source: str,
    optimizer: OptimizerFactory | None = None,
    meta: bool = True,
    all_peaks: bool = False,
) -> Workload:
    """Trace an arbitrary training step and return its per-layer costs as a `Workload`.

    Args:
        module: Module on any device. It is not modified.
        step: Function that runs the forward pass of a meta copy of the module and returns the loss.
        name, source: Name and source of the workload.
        optimizer: Function from parameters to the optimizer to trace. Defaults to SGD with momentum.
        meta: If False, run a copy with real tensors instead, and let its errors propagate.
        all_peaks: Whether a layer's peak memory has a term for each operator, even if that is never the largest.
    """
    costs = OpCostCache()
    shape_cache = MetaShapeCache()
    traces = []
    memory = []
    for samples in _TRACE_BATCH_SIZES:
        copied = _copy_module(module, meta)
        tracer = _TrainingStepTracer(copied, costs)
        with explain_trace_errors(name) if meta else fork_rng(0), shape_cache:
            tracer.run(step, samples)
        traces.append([record for record in tracer.records if not record.is_empty])
        memory.append(tracer.memory)
    small, large = traces
    if [record.name for record in small] != [record.name for record in large]:
        raise TaskError(
            f"{name}: the model runs different layers for batch sizes {_TRACE_BATCH_SIZES[0]} and "
            f"{_TRACE_BATCH_SIZES[1]}"
        )
    parameters = _trainable_parameter_specs(module)
    kernels = KernelCostFitter(_TRACE_BATCH_SIZES)
    layers = [
        _fit_layer_costs(*pair, parameters, kernels)
        for pair in zip(_deduplicate_layer_names(small), large, strict=True)
    ]
    used = {p.index for layer in layers for p in layer.parameters}
    if unused := tuple(p for p in parameters if p.index not in used):
        layers.append(Layer(name=UNUSED_PARAMS_LAYER, parameters=unused, num_kernels=0, num_backward_kernels=0))
    first = next(p for p in module.parameters() if p.requires_grad)
    workload = Workload(
        name=name,
        source=source,
        layers=tuple(layers if all_peaks else map(with_peak_envelopes, layers)),
        dtype=dtype_key(first.dtype),
        element_size=first.element_size(),
        memory=fit_step_memory(memory[0], memory[1], _TRACE_BATCH_SIZES, update=0),
        frozen_parameters=tuple(
            ParameterSpec(key.replace(".base_layer", ""), tuple(p.shape), -1, p.element_size())
            for key, p in module.named_parameters()
            if not p.requires_grad
        ),
        recipe=_infer_recipe(layers, dtype_key(first.dtype)),
        sparse_gradient_modules=modules_with_sparse_gradients(module),
        unmodeled_ops=tuple(sorted(op for op, func in tracer.operators.items() if not has_cost_formula(func))),
    )
    if optimizer is None:
        return workload
    with shape_cache:
        return _with_optimizer_cost(workload, copied if meta else copy_to_meta(module), optimizer, costs)


def _infer_recipe(layers: Sequence[Layer], dtype: str) -> TrainingRecipe:
    """Read the precision, the kind of attention and the sequence length from the traced kernels."""
    kernels = [kernel for layer in layers for kernel in layer.forward_kernels]
    ops = {kernel.op for kernel in kernels}
    attention = ""
    # After queries, keys and values come the mask, if there is one, and the output. Later tensors are not 4D.
    if any("efficient_attention" in kernel.op and len(kernel.shapes[4]) == 4 for kernel in kernels):
        attention = "padded"
    elif any("attention" in op for op in ops):
        attention = "fused"
    elif "aten.bmm.default" in ops and ops & {"aten._softmax.default", "aten._safe_softmax.default"}:
        attention = "explicit"
    token_shapes = (kernel.shapes[1] for kernel in kernels if kernel.op == "aten.embedding.default")
    seq_len = next((shape[1][0] for shape in token_shapes if len(shape) == 2 and shape[0][1]), 0)
    autocast = next((kernel.dtype for kernel in kernels if kernel.dtype in ("bf16", "fp16")), None)
    precision = f"{autocast}_mixed" if autocast and dtype == "fp32" else dtype
    return TrainingRecipe(precision=precision, attention=attention, seq_len=seq_len)


def _trainable_parameter_specs(module: nn.Module) -> list[ParameterSpec]:
    trainable = [(name, p) for name, p in module.named_parameters() if p.requires_grad]
    return [ParameterSpec(name, tuple(p.shape), index) for index, (name, p) in enumerate(trainable)]


def _deduplicate_layer_names(records: Iterable[_LayerRecord]) -> Iterator[_LayerRecord]:
    """Yield the traced layers with unique names, appending "#2", "#3", ... to repeated ones."""
    times: dict[str, int] = {}
    for record in records:
        count = times[record.name] = times.get(record.name, 0) + 1
        if count > 1:
            record.name += f"#{count}"
        yield record


def _fit_layer_costs(
    small: _LayerRecord, large: _LayerRecord, parameters: Sequence[ParameterSpec], kernels: KernelCostFitter
) -> Layer:
    forward_fixed_flop, forward_flop = kernels.fit_linear_in_batch_size(small.forward.flop, large.forward.flop)
    forward_fixed_bytes, forward_bytes = kernels.fit_linear_in_batch_size(small.forward.nbytes, large.forward.nbytes)
    backward_fixed_flop, backward_flop = kernels.fit_linear_in_batch_size(small.backward.flop, large.backward.flop)
    backward_fixed_bytes, backward_bytes = kernels.fit_linear_in_batch_size(
        small.backward.nbytes, large.backward.nbytes
    )
    return Layer(
        name=small.name,
        parameters=tuple(parameters[index] for index in sorted(small.parameters)),
        forward_flop=forward_flop,
        backward_flop=backward_flop,
        forward_bytes=forward_bytes,
        backward_bytes=backward_bytes,
        forward_fixed_flop=forward_fixed_flop,
        backward_fixed_flop=backward_fixed_flop,
        forward_fixed_bytes=forward_fixed_bytes,
        backward_fixed_bytes=backward_fixed_bytes,
        activation=kernels.fit_linear_in_batch_size(small.activation_bytes, large.activation_bytes)[1],
        fixed_activation=kernels.fit_linear_in_batch_size(small.activation_bytes, large.activation_bytes)[0],
        num_kernels=small.forward.num_kernels,
        num_backward_kernels=small.backward.num_kernels,
        forward_kernels=kernels.fit_kernels(small.forward.op_costs, large.forward.op_costs),
        backward_kernels=kernels.fit_kernels(small.backward.op_costs, large.backward.op_costs),
        forward_held=fit_live_bytes(small.forward_live_bytes, large.forward_live_bytes, _TRACE_BATCH_SIZES),
        backward_held=fit_live_bytes(small.backward_live_bytes, large.backward_live_bytes, _TRACE_BATCH_SIZES),
    )


def _with_optimizer_cost(
    workload: Workload, module: nn.Module, optimizer: OptimizerFactory, costs: OpCostCache
) -> Workload:
    """Add the optimizer's cost to a workload, traced on the second step, when its state exists."""
    parameters = [p for p in module.parameters() if p.requires_grad]
    update = optimizer(parameters)
    if isinstance(update, torch.optim.SparseAdam):  # sparse gradients are traced as dense ones, which it refuses
        update = torch.optim.Adam(parameters)

    def step() -> tuple[_OpCostTotals, AllocationTracker]:
        for p in parameters:
            p.grad = torch.empty_like(p) if p.is_meta else torch.ones_like(p)
        totals = _OpCostTotals()
        with AllocationTracker() as allocations, OpRecorder(lambda op: totals.add(op.cost), costs=costs):
            update.step()
        return totals, allocations

    step()
    counted, tracker = step()
    numel = workload.num_parameters
    nbytes = workload.gradient_bytes
    state = {id(t): t.numel() * t.element_size() for t in tensors_in([*update.state.values()]) if t.numel() > 1}
    name = type(update).__name__.lower()
    return replace(
        workload,
        recipe=replace(workload.recipe, optimizer="momentum" if name == "sgd" and state else name),
        optimizer_state=sum(state.values()) / nbytes,
        update_flop=counted.flop / numel,
        update_traffic=counted.nbytes / nbytes,
        update_kernels=counted.num_kernels,
        update_operations=KernelCostFitter(_TRACE_BATCH_SIZES).fit_kernels(counted.op_costs, counted.op_costs),
        memory=workload.memory and replace(workload.memory, update=tracker.peak_bytes),
    )


def task_workload(task: Task, seed: int = 0) -> Workload:
    """Trace a task's model, loss and optimizer into a workload, on meta tensors or else on a real batch.

    Raises:
        UntraceableTaskError: If both fail.
        TaskError: If the task's split points are invalid.
    """
    if task.kind and task.kind.exclusive:
        raise UntraceableTaskError(
            f"task {task.name!r} is {task.kind.description}, whose cost depends on its data and cannot be predicted "
            "from shapes; simulate it with geartrain compare"
        )
    model = build_meta_model(task, seed)
    chain = task_blocks(task, model)
    with fork_rng(seed):
        if task.autocast is None:  # autocast has no effect on meta tensors
            with suppress(Exception):
                return _trace_task(task, model, chain, meta=True)
        try:
            check_models_fit_in_ram(task, 2, "make the model run on meta tensors", seed)
            return _trace_task(task, task.build_model(seed), chain, meta=False)
        except Exception as error:
            reason = as_user_error(error) or error
            raise UntraceableTaskError(f"task {task.name!r} cannot be traced: {reason}") from error


def _trace_task(task: Task, model: nn.Module, chain: tuple[Block, ...], *, meta: bool) -> Workload:
    step = _make_task_loss_fn(task, meta)
    samples = _TRACE_BATCH_SIZES[0]
    workload = trace_step(model, step, name=task.name, source=task.source, meta=meta)
    module = _copy_module(model, meta)
    with MetaShapeCache():
        blocks = chain or trace_blocks(module, lambda: step(module, samples), samples)
        tp_pairs, sequence_blocks = analyze_tensor_parallelism(module, lambda: step(module, samples))
        workload = _with_optimizer_cost(workload, module, lambda _: task.build_optimizer(module), OpCostCache())
    return replace(workload, blocks=blocks, tp_pairs=tp_pairs, sequence_blocks=sequence_blocks)


def _copy_module(module: nn.Module, meta: bool) -> nn.Module:
    copied = copy_to_meta(module) if meta else copy.deepcopy(module)
    for name in modules_with_sparse_gradients(copied, include_tied=True):  # their size depends on the data
        vars(copied.get_submodule(name))["sparse"] = False
    return copied


def _make_task_loss_fn(task: Task, meta: bool) -> StepFn:
    """Return a function `(model, batch size) -> loss` for the task, valid for the two batch sizes used in tracing."""
    small, large = _TRACE_BATCH_SIZES
    example = task.example_batch(small)
    if example.split_fn is None and all(shape[:1] == (example.num_samples,) for shape in example.shapes):
        # Repeating the same samples keeps padding and expert routing equal at both sizes.
        batches = {size: _repeat_samples(example, size) for size in _TRACE_BATCH_SIZES}
    else:
        batches = {small: example, large: task.example_batch(large)}

    def step(module: nn.Module, samples: int) -> Tensor:
        batch = batches[samples]
        if meta:  # allocated inside the step, so that it counts as the step's memory
            batch = batch.map(lambda tensor: torch.empty(tensor.shape, dtype=tensor.dtype, device="meta"))
        return task.compute_loss(module, batch).mean

    return step


def _repeat_samples(batch: Batch, num_samples: int) -> Batch:
    indices = torch.arange(num_samples) % batch.num_samples
    return Batch(batch.map(lambda tensor: tensor[indices]).data, num_samples)


def module_blocks(module: nn.Module, example_inputs: Sequence[Tensor]) -> tuple[Block, ...]:
    """Divide a module into blocks, the units of FSDP sharding and pipelining, by tracing a meta-device copy."""
    meta_module = copy_to_meta(module)
    samples = _TRACE_BATCH_SIZES[0]
    inputs = [meta_batch(example, samples) for example in example_inputs]
    with MetaShapeCache():
        return trace_blocks(meta_module, lambda: meta_module(*inputs), samples)


TPAnalysis = tuple[tuple[TensorParallelLinearPair, ...], tuple[SequenceParallelBlock, ...]]


def module_tp_analysis(module: nn.Module, example_inputs: Sequence[Tensor]) -> TPAnalysis:
    """Return a module's tensor-parallel layer pairs and sequence-parallel blocks, traced on a meta copy.

    See `geartrain.core.model.analysis.tp_analysis` and `geartrain.core.model.analysis.sp_analysis`.
    """
    meta_module = copy_to_meta(module)
    inputs = [meta_batch(example, _TRACE_BATCH_SIZES[0]) for example in example_inputs]
    with MetaShapeCache():
        return analyze_tensor_parallelism(meta_module, lambda: meta_module(*inputs))


def task_blocks(task: Task, model: nn.Module) -> tuple[Block, ...]:
    """Return the blocks of a task's model if each takes only the previous one's output, and () otherwise.

    See `geartrain.simulator.models.tracing.sequential_blocks`.

    Args:
        model: The task's model. Only a meta copy is run.
    """
    example = task.example_batch(_TRACE_BATCH_SIZES[0])
    if not example.is_pair:
        return ()
    try:
        return sequential_blocks(task, copy_to_meta(model), meta_batch(example.inputs, _TRACE_BATCH_SIZES[0]))
    except TaskError:
        raise
    except Exception:  # the model needs other arguments, or real tensors
        return ()


def meta_batch(example: Tensor, samples: int) -> Tensor:
    """Return a meta tensor like `example`, with `samples` entries along dim 0."""
    return torch.empty((samples, *example.shape[1:]), dtype=example.dtype, device="meta")
