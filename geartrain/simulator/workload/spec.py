"""`Workload` describes one training step as plain data: layers, FLOPs, bytes and parameters.

It needs neither PyTorch nor a dataset. FLOPs and memory traffic are linear in the batch size: for b samples, a layer
has `fixed + b * per_sample` of each.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from geartrain.common.op_cost import EmbeddingLookup
from geartrain.common.option_strings import GivenOptions
from geartrain.core.model.analysis.structure import Block, SequenceParallelBlock, TensorParallelLinearPair

LinearInBatchSize = tuple[float, float]
"""A linear function of the batch size b, as `(fixed, per_sample)`: `fixed + b * per_sample`."""

BatchDependentDim = tuple[int, int]
"""The size of one tensor dimension as a function of the batch size: `(fixed, per_sample)`."""

PeakMemory = tuple[LinearInBatchSize, ...]
"""Peak memory in bytes, as the maximum of several linear functions of the batch size."""

UNUSED_PARAMS_LAYER = "(unused)"
"""Name of the layer that holds trainable tensors which take no part in the step: they never get a gradient."""


@dataclass(frozen=True)
class ParameterSpec:
    """A trainable tensor: its qualified name, shape and index among the model's trainable parameters.

    A frozen tensor has the index -1, and its stored bytes per element in `element_size`.
    """

    name: str
    shape: tuple[int, ...]
    index: int
    element_size: float = 0.0

    @property
    def numel(self) -> int:
        count = 1
        for extent in self.shape:
            count *= extent
        return count


@dataclass(frozen=True, slots=True)
class Kernel:
    """One operator of a layer, with shapes and costs as functions of the batch size.

    Attributes:
        op: Operator name as in `OpCost.name`, e.g. "aten.addmm.default".
        shapes: Shapes of all inputs and outputs, in the order of `OpCost.key`.
        dtypes: Their dtypes, e.g. "float32", in the same order.
        flop: Floating-point operations.
        nbytes: Device-memory traffic in bytes.
        dtype: Compute dtype, a key of `Device.flops`.
        count: Number of consecutive identical launches.
        lookup: Access pattern, if the kernel is an embedding lookup.
        causal: Whether the kernel is fused attention with a causal mask. `flop` includes the masked scores.
    """

    op: str
    shapes: tuple[tuple[BatchDependentDim, ...], ...]
    dtypes: tuple[str, ...]
    flop: LinearInBatchSize
    nbytes: LinearInBatchSize
    dtype: str = "fp32"
    count: int = 1
    lookup: EmbeddingLookup | None = None
    causal: bool = False


@dataclass(frozen=True, kw_only=True)
class StepMemory:
    """Memory of a step in bytes, excluding parameters, strategy buffers and optimizer state.

    Attributes:
        buffers: Module buffers and frozen parameters.
        forward: Peak of the forward pass.
        backward_fresh: Peak of a backward pass that allocates the gradients, including them.
        backward_kept: Peak of a backward pass with preallocated gradients, excluding them.
        update: Temporaries of the optimizer step.
    """

    buffers: int
    forward: PeakMemory
    backward_fresh: PeakMemory
    backward_kept: PeakMemory
    update: int


@dataclass(frozen=True, kw_only=True)
class Layer:
    """The cost of a leaf module, or of the operators that run between two leaf modules.

    Attributes:
        name: Qualified name. It ends in "(functional)" for operators outside any leaf module, and is "(loss)" for those
            outside the model.
        parameters: Trainable tensors in registration order. A tied tensor appears only in its first layer.
        forward_flop, backward_flop: FLOPs per sample (a multiply-add counts as two).
        forward_bytes, backward_bytes: Device-memory traffic per sample, in bytes.
        forward_fixed_flop, backward_fixed_flop: FLOPs independent of the batch size.
        forward_fixed_bytes, backward_fixed_bytes: Traffic independent of the batch size (the weights).
        activation: Bytes per sample saved for backward.
        fixed_activation: Saved bytes that do not depend on the batch size, such as weights cast by autocast.
        num_kernels, num_backward_kernels: Number of kernel launches in forward and in backward.
        forward_kernels, backward_kernels: Those kernels in order; empty if only totals are known.
        recomputed_flop: Forward FLOPs per sample that backward recomputes; included in `backward_flop`.
        recomputed_layers: Number of layers, ending with this one, that are recomputed before its backward. Their
            kernels come first in `backward_kernels`.
        recomputed_activation: Bytes per sample that this layer saves while it is being recomputed.
        forward_held, backward_held: Peak memory of this and earlier layers while this layer runs: activations,
            temporaries and the batch, but not parameters or finished gradients. Empty if not traced.
        matmul_format: "fp8", "mxfp8" or "nvfp4" if its matmuls use that format instead of the workload's dtype.
    """

    name: str
    parameters: tuple[ParameterSpec, ...] = ()
    forward_flop: float = 0.0
    backward_flop: float = 0.0
    forward_bytes: float = 0.0
    backward_bytes: float = 0.0
    forward_fixed_flop: float = 0.0
    backward_fixed_flop: float = 0.0
    forward_fixed_bytes: float = 0.0
    backward_fixed_bytes: float = 0.0
    activation: float = 0.0
    fixed_activation: float = 0.0
    num_kernels: int = 1
    num_backward_kernels: int = 2
    forward_kernels: tuple[Kernel, ...] = ()
    backward_kernels: tuple[Kernel, ...] = ()
    recomputed_flop: float = 0.0
    recomputed_layers: int = 0
    recomputed_activation: float = 0.0
    forward_held: PeakMemory = ()
    backward_held: PeakMemory = ()
    matmul_format: str | None = None


@dataclass(frozen=True, kw_only=True)
class LoRASettings:
    """The adapters and the frozen weights of LoRA or QLoRA.

    Attributes:
        rank, dropout: Rank of the adapters, and dropout probability of their inputs.
        targets: Names of the adapted layers, such as "q" or "q_proj". Empty means all but the output layer.
        quantizer: The 4-bit format of the frozen linear layers, e.g. "nf4"; empty if they are not quantized.
        quantize_experts: Whether MoE experts have that format too.
        prepare_for_kbit: Whether the other weights, and so the activations between layers, are in fp32, as after
            PEFT's `prepare_model_for_kbit_training`. None means that the user did not say; it is traced as False.
        modules_to_save: Names of modules, such as "lm_head", of which PEFT trains a whole copy.
    """

    rank: int = 16
    dropout: float = 0.0
    targets: tuple[str, ...] = ()
    quantizer: str = ""
    quantize_experts: bool = False
    prepare_for_kbit: bool | None = None
    modules_to_save: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class TrainingRecipe:
    """The settings that a workload was traced with, including those left at their defaults.

    Attributes:
        precision: A value of the `dtype` option, e.g. "bf16_mixed".
        attention: "fused", "explicit" or "padded" (fused, with a mask); empty if the model has no attention.
        seq_len: Tokens per sample; 0 if the input is not a token sequence.
        optimizer: "sgd", "momentum", or the lower-case class name, e.g. "adamw".
        tuning: "full", "lora" or "qlora".
        lora: The adapters; None if all weights are trained.
        model_type: The architecture as Transformers calls it, e.g. "llama"; empty if it is not recorded.
        model_options: All options of a preset or Hugging Face configuration, e.g. `num_layers` and `hidden_size`.
        omitted_part: The part of a Hugging Face model that was not traced, e.g. its vision encoder; empty if none.
        is_contrastive: Whether the loss compares the samples of a batch, so that micro-batches would change it.
        trainer_can_shard: False if Accelerate's FSDP fails on this Hugging Face model.
        trainer_can_checkpoint: False if this Hugging Face model rejects the Trainer's activation checkpointing.
    """

    precision: str = "fp32"
    attention: str = ""
    seq_len: int = 0
    optimizer: str = "momentum"
    tuning: str = "full"
    lora: LoRASettings | None = None
    model_type: str = ""
    model_options: Mapping[str, bool | int | float | str] = field(default_factory=dict, hash=False)
    omitted_part: str = ""
    is_contrastive: bool = False
    trainer_can_shard: bool = True
    trainer_can_checkpoint: bool = True


@dataclass(frozen=True)
class WorkloadSpec:
    """A model as the user has named it, and the options that were given for it. See `parse_workload_spec`.

    Attributes:
        model: A preset, "hf:ID", "timm:NAME" or "FILE.py:FUNCTION".
        options: Unlike in a `TrainingRecipe`, those that were left at their defaults are missing.
    """

    model: str
    options: GivenOptions = field(default_factory=GivenOptions)

    def with_options(self, **values: object) -> WorkloadSpec:
        """Return the model with these options added or replaced. Those that are None are left as they are."""
        return WorkloadSpec(self.model, self.options.updated(**values))

    def __str__(self) -> str:
        if not self.options.items:
            return self.model
        return f"{self.model}:{self.options.join(',')}"


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The costs and structure of one training step of a model.

    Attributes:
        name: Workload name, for display.
        source: Source of the model definition.
        layers: Layers in forward order.
        dtype: Dtype of parameters and gradients, e.g. "fp32".
        element_size: Bytes per parameter, in memory and in communication.
        optimizer_state: Optimizer state bytes per parameter byte (SGD 0, momentum 1, Adam 2).
        update_flop: FLOPs per parameter in the optimizer step (SGD 1, momentum 3).
        update_traffic: Memory traffic of the optimizer step per parameter byte (SGD 3; momentum 8, for v *= m; v += g;
            p += v).
        update_kernels: Kernel launches of an optimizer step over all parameters at once.
        update_operations: Those kernels in order; empty if only totals are known.
        blocks: Blocks in execution order, if the model has any.
        tp_pairs: Linear layers that tensor parallelism can shard, in execution order.
        sequence_blocks: Blocks that sequence parallelism can shard, in execution order.
        gradient_dtype: Gradient dtype if it differs from `dtype`, which is then the compute dtype.
        memory: Memory beyond parameters and optimizer state, traced on meta tensors; None if not traced.
        frozen_parameters: Parameters that are not trained, with the index -1. `memory.buffers` includes them.
        recipe: Precision, attention kernel, sequence length and other settings.
        unmodeled_ops: Operators without a cost formula. Each takes the time of one pass over its tensors.
        sparse_gradient_modules: Names of the embedding modules with `sparse=True`. They are traced as dense.
        autocast: Whether the step ran under autocast, whose copies of weights are in the layers' kernels and memory.
        spec: What `get_workload` was asked for; None for the trace of a task or a module.
        retrace: Returns the same job with its weights cast to the compute dtype, as by FSDP, instead of under autocast.
            Its argument asks for the fused attention, expert and Mamba kernels of a framework with its own models.
    """

    name: str
    source: str
    layers: tuple[Layer, ...]
    dtype: str = "fp32"
    element_size: int = 4
    optimizer_state: float = 1.0
    update_flop: float = 3.0
    update_traffic: float = 8.0
    update_kernels: int = 3
    update_operations: tuple[Kernel, ...] = ()
    blocks: tuple[Block, ...] = ()
    tp_pairs: tuple[TensorParallelLinearPair, ...] = ()
    sequence_blocks: tuple[SequenceParallelBlock, ...] = ()
    gradient_dtype: str | None = None
    memory: StepMemory | None = None
    frozen_parameters: tuple[ParameterSpec, ...] = ()
    recipe: TrainingRecipe = TrainingRecipe()
    unmodeled_ops: tuple[str, ...] = ()
    sparse_gradient_modules: tuple[str, ...] = ()
    autocast: bool = False
    spec: WorkloadSpec | None = field(default=None, compare=False, repr=False)
    retrace: Callable[[bool], Workload] | None = field(default=None, compare=False, repr=False)

    def __hash__(self) -> int:
        # Hashing a thousand layers on every lookup is too slow. Equal workloads agree in these fields.
        return hash((self.name, self.dtype, self.autocast, len(self.layers)))

    def __getstate__(self) -> dict[str, Any]:
        # Cached values are not pickled.
        return {name: self.__dict__[name] for name in self.__dataclass_fields__}

    @property
    def given_options(self) -> GivenOptions:
        """The options of `spec`. A search must not choose these for the user."""
        return self.spec.options if self.spec else GivenOptions()

    @cached_property
    def parameters(self) -> tuple[ParameterSpec, ...]:
        """All trainable tensors in the order of `model.parameters()`, which need not be the order of use."""
        return tuple(sorted((p for layer in self.layers for p in layer.parameters), key=lambda p: p.index))

    @cached_property
    def num_parameters(self) -> int:
        return sum(p.numel for p in self.parameters)

    @cached_property
    def frozen_bytes(self) -> int:
        """The storage of the parameters that are not trained."""
        return round(sum(p.numel * p.element_size for p in self.frozen_parameters))

    @cached_property
    def model_flop(self) -> float:
        """Forward and backward FLOPs per sample without recomputation, as counted by MFU."""
        return sum(layer.forward_flop + layer.backward_flop - layer.recomputed_flop for layer in self.layers)

    @property
    def compute_element_size(self) -> int:
        """Bytes per element of activations, and of parameters while they are used."""
        return min(2, self.element_size) if self.dtype in ("bf16", "fp16") else self.element_size

    @property
    def has_master_weights(self) -> bool:
        """Whether parameters are stored in a wider dtype than the one that the model computes in."""
        return self.compute_element_size < self.element_size

    @property
    def casts_whole_model(self) -> bool:
        """Whether the step runs on a 16-bit copy of all master weights, which the layers' memory does not include."""
        return self.has_master_weights and not self.autocast

    @property
    def gradient_bytes(self) -> int:
        return self.num_parameters * self.element_size
