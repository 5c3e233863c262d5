"""What one device computes for a micro-batch when Megatron-LM splits a transformer over t neighbours.

    linear maps      queries, keys and values as one, the gated two as one: three products each, of which that for the
                     weights adds to gradients in fp32
    attention        one kernel each way
    all others       move memory: norms and sums on 1/t of the tokens (sequence parallelism), the rest on 1/t of the
                     heads, features or words

Source: Korthikanti et al.: Reducing Activation Recomputation in Large Transformer Models (2022, arXiv 2205.05198).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.perf.compute.compute import OpCost
from geartrain.perf.workload.decoder import DecoderDims

Shape = tuple[int, ...]
Ways = tuple[tuple[OpCost, ...], tuple[OpCost, ...]]
"""In forward and in backward."""

_TYPE, _BYTES = "bfloat16", 2
_PADDED = 128  # Megatron-LM makes the vocabulary a multiple of that for every neighbour


@dataclass(frozen=True)
class Share:
    """What one of `tensor` neighbours has of a transformer, for `samples` at a time."""

    model: DecoderDims
    tensor: int
    samples: int

    @property
    def rows(self) -> int:
        """Tokens at a time."""
        return self.samples * self.model.seq_len

    @property
    def words(self) -> int:
        """Of the vocabulary, with those that make it even."""
        return -(-self.model.vocab_size // (_PADDED * self.tensor)) * _PADDED

    @property
    def maps(self) -> tuple[Shape, ...]:
        """Weights of a block: outputs and inputs."""
        model, t = self.model, self.tensor
        joined = (model.q_size + 2 * model.kv_size) // t, model.hidden_size
        return (
            joined,
            (model.hidden_size, model.q_size // t),
            (2 * model.intermediate_size // t, model.hidden_size),
            _narrow(model, t),
        )

    @property
    def block_numel(self) -> int:
        """Parameters of a block."""
        return sum(outputs * inputs for outputs, inputs in self.maps) + 2 * self.model.hidden_size

    @property
    def handed_on(self) -> int:
        """Bytes of the vectors of all tokens."""
        return self.rows * self.model.hidden_size * _BYTES

    def block(self) -> Ways:
        """Of a block."""
        model, t, rows = self.model, self.tensor, self.rows
        some = rows // t, model.hidden_size
        queries, keys = (rows, model.q_size // t), (rows, model.kv_size // t)
        gated, inner = (rows, 2 * model.intermediate_size // t), (rows, model.intermediate_size // t)
        maps = [_linear(rows, *weight) for weight in self.maps]
        attending = self._attention()
        norm, add = _moving("_fused_rms_norm", some, some), _moving("add", some, some, some)
        turning = _moving("mul", queries, queries), _moving("mul", keys, keys)
        forward = (norm, add) * 2 + (*turning, attending[0], _moving("silu", gated, inner))
        backward = (_moving("_fused_rms_norm_backward", some, some, some), add) * 2 + (
            *turning,
            attending[1],
            _moving("cat", queries, keys, keys, queries, keys, keys),
            _moving("silu_backward", inner, gated, gated),
        )
        return (
            (*forward, *(first for first, _ in maps)),
            (*backward, *(work for _, rest in maps for work in rest)),
        )

    def embedding(self) -> Ways:
        """Of looking words up, whose gradients are made whole and then added in fp32."""
        every = self.rows, self.model.hidden_size
        table = self.words, self.model.hidden_size
        numel = self.words * self.model.hidden_size
        adding = OpCost("merge", 0.0, (_BYTES + 8.0) * numel, "bf16")
        return (_moving("embedding", every, every),), (_moving("embedding_dense_backward", every, table), adding)

    def scores(self) -> Ways:
        """Of the last norm, the scores and the loss."""
        some, scores = (self.rows // self.tensor, self.model.hidden_size), (self.rows, self.words)
        forward, backward = _linear(self.rows, self.words, self.model.hidden_size)
        return (
            (_moving("_fused_rms_norm", some, some), forward, _moving("_log_softmax", scores, scores, scores)),
            (
                _moving("_log_softmax_backward_data", scores, scores),
                *backward,
                _moving("_fused_rms_norm_backward", some, some, some),
            ),
        )

    def _attention(self) -> tuple[OpCost, OpCost]:
        model, samples, t = self.model, self.samples, self.tensor
        query, key = (
            (samples, numel // t // model.head_dim, model.seq_len, model.head_dim)
            for numel in (model.q_size, model.kv_size)
        )
        flop = 4.0 * samples * model.seq_len**2 * model.q_size / t
        name = "aten._scaled_dot_product_flash_attention"
        return (
            _computing(f"{name}.default", flop, (query, key, key, query)),
            _computing(f"{name}_backward.default", 2.5 * flop, (query, query, key, key, query, key, key)),
        )

    def kept(self) -> int:
        """Bytes that a block keeps for backward: what its norms, maps, attention and gate take."""
        model = self.model
        numel = 4 * model.hidden_size + 2 * model.q_size + 2 * model.kv_size + 3 * model.intermediate_size
        return self.rows * (_BYTES * numel + 4 * model.q_size // model.head_dim) // self.tensor


def _narrow(model: DecoderDims, tensor: int) -> Shape:
    return model.hidden_size, model.intermediate_size // tensor


def _linear(rows: int, outputs: int, inputs: int) -> tuple[OpCost, tuple[OpCost, OpCost]]:
    """The product of a linear map, and those of its backward pass."""
    given, weight, out = (rows, inputs), (outputs, inputs), (rows, outputs)
    flop = 2.0 * rows * outputs * inputs
    return (
        _computing("aten.linear.default", flop, (given, weight, out)),
        (
            _computing("aten.mm.default", flop, (out, weight, given)),
            _computing("aten.mm.default", flop, ((outputs, rows), given, weight), "float32"),
        ),
    )


def _computing(op: str, flop: float, shapes: Sequence[Shape], out: str = _TYPE) -> OpCost:
    """A kernel that computes; in fp32 it adds to what was there."""
    types = (_TYPE,) * (len(shapes) - 1) + (out,)
    moved = _BYTES * sum(map(_numel, shapes)) + (6 * _numel(shapes[-1]) if out != _TYPE else 0)
    return OpCost(op, flop, float(moved), "bf16", key=(op, tuple(shapes), types))


def _moving(op: str, *shapes: Shape) -> OpCost:
    """A kernel that waits for memory."""
    return _computing(f"aten.{op}.default", 0.0, shapes)


def _numel(shape: Shape) -> int:
    count = 1
    for extent in shape:
        count *= extent
    return count
