"""Cost model of kernel fusion: replaces traced operators with the fused kernels of, e.g., Megatron-LM.

    linear              the column-parallel layers of a pair become one
    grad_accumulation   the matmuls of fused linear layers add weight gradients to an fp32 buffer
    attention           RoPE in one kernel per tensor, and flash attention without repeating keys and values
    softmax             in unfused attention, one kernel that scales, masks and normalizes the scores
    dropout             one kernel that draws and applies the mask
    activation          one kernel between the linear layers of an MLP or of experts, which saves only its input
    norm                one kernel, which saves only its input
    loss                cross-entropy that overwrites the logits with their gradient
    lora                adapters whose matmuls scale and add their results in place, as in Unsloth

Layers that match no pattern keep their traced kernels. Source: Korthikanti et al. 2022, arXiv 2205.05198.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import groupby, product

from geartrain.simulator.compute.matmul_dims import op_base_name
from geartrain.simulator.graph.framework_profiles import FusedKernel
from geartrain.simulator.graph.kernel_sharding import find_matmul, has_batch_dim, is_matmul, numel_per_sample
from geartrain.simulator.graph.model_structure import TracedLayer
from geartrain.simulator.workload.low_precision import MATMUL_FORMATS
from geartrain.simulator.workload.spec import BatchDependentDim, Kernel, Layer, ParameterSpec
from geartrain.simulator.workload.transforms import input_bytes, with_kernels

_Shape = tuple[BatchDependentDim, ...]
_BF16_BYTES = 2


def fuse_layers(layers: Sequence[TracedLayer], fused: Collection[FusedKernel]) -> Iterator[TracedLayer]:
    """Yield a block's 16-bit layers, already sharded, with fused kernels."""
    uses_fp16 = any(kernel.dtype == "fp16" for kernel in _forward_kernels([item.layer for item in layers]))
    for item in _fuse_into_bf16_kernels(layers, fused):
        layer = _with_fp16_kernels(item.layer) if uses_fp16 else item.layer
        yield item._replace(layer=layer)


def _forward_kernels(layers: Sequence[Layer]) -> Iterator[Kernel]:
    for layer in layers:
        yield from layer.forward_kernels


def _with_fp16_kernels(layer: Layer) -> Layer:
    """Return `layer` with its bf16 kernels in fp16, the only fast 16-bit format of GPUs such as V100 and T4."""

    def convert(kernel: Kernel) -> Kernel:
        if kernel.dtype != "bf16":
            return kernel
        dtypes = tuple(dtype.replace("bfloat16", "float16") for dtype in kernel.dtypes)
        return replace(kernel, dtype="fp16", dtypes=dtypes)

    return replace(
        layer,
        forward_kernels=tuple(map(convert, layer.forward_kernels)),
        backward_kernels=tuple(map(convert, layer.backward_kernels)),
    )


def _fuse_into_bf16_kernels(layers: Sequence[TracedLayer], fused: Collection[FusedKernel]) -> Iterator[TracedLayer]:
    pair: list[TracedLayer] = []  # the layers since the first column-parallel one, which are fused together
    for traced in layers:
        item = traced._replace(layer=_drop_kernels_replaced_by_fusion(traced.layer, fused))
        if item.role in ("columns", "between"):
            pair.append(item)
            continue
        if pair and item.role == "rows":
            yield from _fuse_colwise_rowwise_pair(pair, item.layer, fused)
        else:
            yield from pair
        pair = []
        yield item._replace(layer=_fuse_layer(item, fused))
    yield from pair


def _drop_kernels_replaced_by_fusion(layer: Layer, fused: Collection[FusedKernel]) -> Layer:
    """Remove the traced kernels whose work a fused softmax or dropout kernel does in the same pass over memory."""
    if "lora" in fused:
        layer = without_adapter_kernels(layer, ("_to_copy", "clone", "mul", "add"))
    absorbed = set[str]()
    if "softmax" in fused and contains_op([layer], "._softmax"):
        absorbed |= {"masked_fill", "where", "clone"}
    if "dropout" in fused and contains_op([layer], "bernoulli"):
        absorbed |= {"bernoulli_", "div_"}
    if not absorbed:
        return layer
    forward = [kernel for kernel in layer.forward_kernels if op_base_name(kernel.op) not in absorbed]
    if "activation" in fused and "bernoulli_" in absorbed and len(forward) == 1:
        forward = []  # the residual addition that follows applies the mask
    backward = [kernel for kernel in layer.backward_kernels if op_base_name(kernel.op) not in absorbed]
    return with_kernels(layer, forward, backward)


def without_adapter_kernels(layer: Layer, ops: Collection[str]) -> Layer:
    """Remove the operators `ops` on activations from a layer, if it has a LoRA adapter."""
    has_adapter = any(".lora_A." in parameter.name for parameter in layer.parameters)
    if not has_adapter:
        return layer

    def is_kept(kernel: Kernel) -> bool:
        return op_base_name(kernel.op) not in ops or not any(map(has_batch_dim, kernel.shapes))

    forward = [kernel for kernel in layer.forward_kernels if is_kept(kernel)]
    backward = [kernel for kernel in layer.backward_kernels if is_kept(kernel)]
    return with_kernels(layer, forward, backward)


def chunk_logits(layers: Sequence[TracedLayer], is_liger: bool) -> Iterator[TracedLayer]:
    """Yield a block's layers with the memory of an LM head and a fused loss that see some tokens at a time.

    As in Liger (Hsu et al. 2024, arXiv 2410.10989), a chunk of logits is as large as all hidden states. Backward needs
    only the gradient of these, which forward computes. Other kernels are assumed to cost no extra time.
    """
    fraction = 1.0
    for item in layers:
        layer = item.layer
        if item.role == "head":
            hidden_size = _linear_layer_matmul(layer).shapes[-3][-1][0]
            fraction = min(1.0, hidden_size / item.num_slices)
            if is_liger:  # it rounds the tokens of a chunk up to a power of two
                layer = _repeat_weight_traffic(layer, num_chunks=2 ** math.floor(math.log2(math.ceil(1 / fraction))))
        if item.role in ("head", "loss"):
            layer = replace(
                layer,
                activation=layer.activation * fraction if item.role == "loss" else layer.activation,
                forward_held=tuple((fixed, per_sample * fraction) for fixed, per_sample in layer.forward_held),
                backward_held=tuple((fixed, per_sample * fraction) for fixed, per_sample in layer.backward_held),
            )
        yield item._replace(layer=layer)


def _repeat_weight_traffic(head: Layer, num_chunks: int) -> Layer:
    """Return an LM head that reads its weight for each chunk, and in forward adds to the weight's gradient."""
    # Under autocast, forward saves a 16-bit copy of the weight, whose gradient is in fp32.
    gradient_scale = 2 if head.fixed_activation else 1

    def repeat(kernel: Kernel) -> Kernel:
        if not is_matmul(kernel):
            return kernel
        passes = 1 if has_batch_dim(kernel.shapes[-1]) else 2 * gradient_scale
        return replace(kernel, nbytes=(num_chunks * passes * kernel.nbytes[0], kernel.nbytes[1]))

    # Autocast does not cache the copy of a transposed weight, so that is repeated too.
    forward = [replace(item, nbytes=(num_chunks * item.nbytes[0], item.nbytes[1])) for item in head.forward_kernels]
    repeated = with_kernels(head, forward, list(map(repeat, head.backward_kernels)))
    return replace(repeated, fixed_activation=gradient_scale * head.fixed_activation)


def _fuse_layer(item: TracedLayer, fused: Collection[FusedKernel]) -> Layer:
    layer = item.layer
    x = _largest_activation_shape(layer)
    if "linear" in fused and item.role in ("rows", "head") and _is_plain_trainable_linear(layer):
        return _fuse_linear_layers([layer], fused)
    if "loss" in fused and item.role == "loss" and contains_op([layer], "softmax"):
        forward = [_make_kernel("_log_softmax", x, x, x)]
        backward = [_make_kernel("_log_softmax_backward_data", x, x)]
        return _layer_with_fused_kernels(layer, forward, backward, saved=[x], gradients=[])
    if "activation" in fused and item.role == "experts":
        return _fuse_experts(layer, fused)
    if "norm" in fused and _is_norm(layer):
        if input_bytes(layer) == 2 * _nbytes([x]):  # an fp32 input; shapes count 16-bit elements
            x = (*x, (2, 0))
        forward = [_make_kernel("_fused_rms_norm", x, x)]
        backward = [_make_kernel("_fused_rms_norm_backward", x, x, x), _make_kernel("add", x, x, x)]
        return _layer_with_fused_kernels(layer, forward, backward, saved=[x], gradients=[x, x])
    return layer


def _largest_activation_shape(layer: Layer) -> _Shape:
    shapes: list[_Shape] = []
    for kernel in layer.forward_kernels:
        shapes.extend(shape for shape in kernel.shapes if has_batch_dim(shape))
    return max(shapes, key=numel_per_sample, default=())


def _is_norm(layer: Layer) -> bool:
    return contains_op([layer], "rsqrt", "layer_norm", "rms_norm") and not contains_op([layer], "mm.", "attention")


def _is_plain_trainable_linear(linear: Layer) -> bool:
    """Return whether a linear layer is one matmul with a weight gradient, unlike a frozen or LoRA layer."""
    forward = [kernel for kernel in linear.forward_kernels if is_matmul(kernel)]
    backward = [kernel for kernel in linear.backward_kernels if is_matmul(kernel)]
    return len(forward) == 1 and any(not has_batch_dim(kernel.shapes[-1]) for kernel in backward)


def _fuse_experts(layer: Layer, fused: Collection[FusedKernel]) -> Layer:
    """Return MoE experts with fused kernels to permute the tokens, apply the activation and restore the order.

    The activation also applies the routing weights, so the experts' outputs are not saved.
    """
    matmuls = [kernel for kernel in layer.forward_kernels if "_grouped_mm" in kernel.op]
    if len(matmuls) != 2 or contains_op([layer], "repeat", "baddbmm"):  # dequantized, or with adapters
        return layer
    routed = matmuls[0].shapes[0]
    projected = matmuls[0].shapes[-1]
    hidden = matmuls[1].shapes[0]
    permute = replace(_make_kernel("index_select", routed, routed), count=2)  # by rank, and then by local expert
    gradients = []
    for kernel in layer.backward_kernels:
        if "_grouped_mm" not in kernel.op:
            continue
        if "grad_accumulation" in fused and not has_batch_dim(kernel.shapes[-1]):
            gradients.append(_with_fp32_grad_accumulation(kernel))
        else:
            gradients.append(kernel)
    forward = [permute, matmuls[0], _make_kernel("silu", projected, hidden), matmuls[1], permute]
    backward = [permute, *gradients, _make_kernel("silu_backward", hidden, projected, projected), permute]
    experts = _layer_with_fused_kernels(
        layer, forward, backward, saved=[routed, projected, hidden], gradients=[routed, routed]
    )
    return _save_quantized_inputs(experts, [routed, hidden])


def drop_moe_token_sort_by_rank(experts: Layer) -> Layer:
    """Remove from an MoE layer's cost the sorting of tokens by rank, which fused dispatch kernels do not need."""

    def permute_once(kernel: Kernel) -> Kernel:
        if op_base_name(kernel.op) == "index_select":
            return replace(kernel, count=1)
        return kernel

    forward = [permute_once(kernel) for kernel in experts.forward_kernels]
    backward = [permute_once(kernel) for kernel in experts.backward_kernels]
    return with_kernels(experts, forward, backward)


def _with_fp32_grad_accumulation(weight_grad: Kernel) -> Kernel:
    """Return a weight-gradient matmul that reads and writes an fp32 buffer instead of writing a new tensor."""
    nbytes = (8.0 * numel_per_sample(weight_grad.shapes[-1]), weight_grad.nbytes[1])
    return replace(weight_grad, dtypes=(*weight_grad.dtypes[:-1], "float32"), nbytes=nbytes)


def _fuse_colwise_rowwise_pair(
    pair: Sequence[TracedLayer], row: Layer, fused: Collection[FusedKernel]
) -> Iterator[TracedLayer]:
    """Yield the column-parallel linears and the attention or activation before the linear `row`, fused."""
    columns = [item.layer for item in pair if item.role == "columns"]
    between = [item.layer for item in pair if item.role == "between"]
    outputs = [_linear_layer_matmul(layer).shapes[-1] for layer in columns]
    inner = [item for item in pair if item.role == "between" and not contains_op([item.layer], "attention")]
    # Norms and other layers with parameters between the linears keep kernels of their own.
    kept = [_fuse_layer(item, fused) for item in inner if item.layer.parameters or _is_norm(item.layer)]
    fuses_linears = "linear" in fused and all(map(_is_plain_trainable_linear, columns))
    if contains_op(between, "attention", "softmax"):
        if "attention" in fused and contains_op(between, "attention"):
            kv_features = 0
            if len(columns) == 3:  # separate projections of queries, keys and values
                kv_features = outputs[1][1][0]
            row_saves_input = fuses_linears or row.activation >= _nbytes([_linear_layer_matmul(row).shapes[-3]])
            # A quantized copy of the output does not replace the one that attention's backward needs.
            saves_output = not row_saves_input or (fuses_linears and row.matmul_format is not None)
            between = [*kept, _fuse_attention(between, kv_features, saves_output)]
        else:  # norms of queries and keys are fused even if attention is not
            between = [_fuse_layer(item, fused) for item in pair if item.role == "between"]
    elif "activation" in fused and between:
        tokens = outputs[0][0]
        x = (tokens, (sum(shape[1][0] for shape in outputs), 0))  # all projections side by side
        y = _linear_layer_matmul(row).shapes[-3]
        forward = [_make_kernel("silu", x, y)]
        backward = [_make_kernel("silu_backward", y, x, x)]
        activation = Layer(name=between[0].name)
        between = [*kept, _layer_with_fused_kernels(activation, forward, backward, saved=[x], gradients=[x, y])]
    if fuses_linears:  # Latent attention has column-parallel layers with different inputs.
        by_input = groupby(columns, lambda layer: _linear_layer_matmul(layer).shapes[-3])
        columns = [_fuse_linear_layers(list(layers), fused) for _, layers in by_input]
    for layer in columns:
        yield pair[0]._replace(layer=layer)
    for layer in between:
        yield pair[0]._replace(layer=layer, role="between")


def contains_op(layers: Sequence[Layer], *names: str) -> bool:
    """Return whether the name of any forward operator of `layers` contains one of `names`."""
    ops = [kernel.op for kernel in _forward_kernels(layers)]
    return any(name in op for name, op in product(names, ops))


def _linear_layer_matmul(layer: Layer) -> Kernel:
    matmul = find_matmul(layer)
    assert matmul is not None, "only linear layers have this role"
    return matmul


def _fuse_linear_layers(layers: Sequence[Layer], fused: Collection[FusedKernel]) -> Layer:
    """Return one linear layer that computes the outputs of several with the same input."""
    x = _linear_layer_matmul(layers[0]).shapes[-3]
    tokens, inputs = x
    out_features = sum(_linear_layer_matmul(layer).shapes[-1][1][0] for layer in layers)
    outputs = (out_features, 0)
    weight = (outputs, inputs)
    y = (tokens, outputs)
    flop = 2.0 * numel_per_sample((*x, outputs))
    weight_grad = _make_kernel("mm", (outputs, tokens), x, weight, flop=flop)
    if "grad_accumulation" in fused:
        weight_grad = _with_fp32_grad_accumulation(weight_grad)
    parameters: list[ParameterSpec] = []
    for layer in layers:
        parameters.extend(layer.parameters)
    merged = replace(layers[0], parameters=tuple(parameters))
    forward = [_make_kernel("linear", x, weight, y, flop=flop)]
    backward = [_make_kernel("mm", y, weight, x, flop=flop), weight_grad]
    linear = _layer_with_fused_kernels(merged, forward, backward, saved=[x], gradients=[x, y])
    return _save_quantized_inputs(linear, [x])


def _save_quantized_inputs(layer: Layer, inputs: Sequence[_Shape]) -> Layer:
    """Return the layer with its matmul inputs saved in its fp8 or fp4 format, if any, as Transformer Engine does."""
    element_size = MATMUL_FORMATS.get(layer.matmul_format or "", _BF16_BYTES)
    return replace(layer, activation=layer.activation - _nbytes(inputs) * (1 - element_size / _BF16_BYTES))


def _fuse_attention(traced: Sequence[Layer], kv_features: int, saves_output: bool) -> Layer:
    """Return the layer costs of attention computed by a flash attention kernel, with fused RoPE.

    Args:
        traced: The layers between the input and output projections.
        kv_features: Size of the key projection, which gives the number of heads before repetition; 0 if unknown.
        saves_output: False if the next layer already counts the output as saved.
    """
    attention_kernels = [kernel for kernel in _forward_kernels(traced) if "attention" in kernel.op]
    kernel = attention_kernels[0]
    q, keys, values = kernel.shapes[:3]  # each is (batch, heads, sequence, head size)
    kv_heads = keys[1]
    if kv_features:  # the traced keys may be repeated for each query head
        kv_heads = (kv_features // keys[3][0], 0)
    k = (q[0], kv_heads, q[2], keys[3])
    v = (q[0], kv_heads, q[2], values[3])
    out = (*q[:3], v[3])
    flop = 2.0 * keys[2][0] * (numel_per_sample(q) + numel_per_sample(out))  # a sliding window has fewer keys
    name = "_scaled_dot_product_flash_attention"
    rope = []
    if contains_op(traced, "neg", "cat"):  # RoPE rotates a head by negating and concatenating its halves
        rope = [_make_kernel("mul", q, q), _make_kernel("mul", k, k)]
    forward = [*rope, replace(_make_kernel(name, q, k, v, out, flop=flop), causal=kernel.causal)]
    backward = [
        replace(_make_kernel(f"{name}_backward", out, q, k, v, q, k, v, flop=2.5 * flop), causal=kernel.causal),
        *rope,
        _make_kernel("cat", q, k, v, q, k, v),
    ]
    fp32_logsumexp = (*q[:3], (2, 0))  # shapes count 16-bit elements
    saved = [q, k, v, fp32_logsumexp]
    if saves_output:
        saved.append(out)
    return _layer_with_fused_kernels(Layer(name=traced[-1].name), forward, backward, saved, gradients=[out, q, k, v])


def _layer_with_fused_kernels(
    layer: Layer, forward: list[Kernel], backward: list[Kernel], saved: list[_Shape], gradients: list[_Shape]
) -> Layer:
    """Return a layer's cost description with its kernels, saved activations and backward temporaries replaced."""
    return replace(
        with_kernels(layer, forward, backward),
        activation=_nbytes(saved),
        forward_held=(),
        backward_held=((0.0, _nbytes(gradients)),),
    )


def _nbytes(shapes: Sequence[_Shape]) -> float:
    return float(_BF16_BYTES * sum(map(numel_per_sample, shapes)))


def _make_kernel(op: str, *shapes: _Shape, flop: float = 0.0) -> Kernel:
    per_sample = _nbytes([shape for shape in shapes if has_batch_dim(shape)])
    nbytes = (_nbytes(shapes) - per_sample, per_sample)
    return Kernel(f"aten.{op}.default", shapes, ("bfloat16",) * len(shapes), (0.0, flop), nbytes, "bf16")
