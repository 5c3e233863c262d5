"""Inference of the dimensions of a Llama-style transformer from a workload."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

from geartrain.common.errors import ConfigurationError
from geartrain.perf.workload.spec import Workload


@dataclass(frozen=True, kw_only=True)
class DecoderDims:
    """The dimensions of a transformer with attention, gated MLPs, no biases and an untied LM head.

    Attributes:
        seq_len: Tokens per sample.
        hidden_size: Size of the hidden states.
        q_size, kv_size: Output features of the query projection, and of the key and value projections each.
        head_dim: Size of an attention head.
        intermediate_size: Inner size of the gated MLP.
        num_layers: Number of transformer blocks.
        vocab_size: Vocabulary size.
    """

    seq_len: int
    hidden_size: int
    q_size: int
    kv_size: int
    head_dim: int
    intermediate_size: int
    num_layers: int
    vocab_size: int

    @property
    def block_numel(self) -> int:
        """The number of parameters in one block, including its two norms."""
        linear_features = 2 * self.q_size + 2 * self.kv_size + 3 * self.intermediate_size
        return (linear_features + 2) * self.hidden_size


def infer_decoder_dims(workload: Workload) -> DecoderDims:
    """Return the workload's dimensions. Raises `ConfigurationError` unless it is Llama-style."""
    shapes = {parameter.name: parameter.shape for parameter in workload.parameters}
    groups = [(pair, [shapes[f"{name}.weight"] for name in pair.columns]) for pair in workload.tp_pairs]
    attention, gated = groups[::2], groups[1::2]
    counts = [len(columns) for _, columns in groups]
    is_untied_chain = all(block.has_single_output and not block.tied_parameters for block in workload.blocks[:-1])
    if is_untied_chain and counts and counts == [3, 2] * len(gated):
        pair, (queries, keys, _) = attention[0]
        dims = DecoderDims(
            seq_len=workload.blocks[0].shape[0],
            hidden_size=queries[1],
            q_size=queries[0],
            kv_size=keys[0],
            head_dim=keys[0] // pair.num_slices,
            intermediate_size=gated[0][1][0][0],
            num_layers=len(gated),
            vocab_size=workload.parameters[0].shape[0],
        )
        non_block_numel = (2 * dims.vocab_size + 1) * dims.hidden_size
        if workload.num_parameters == dims.num_layers * dims.block_numel + non_block_numel and _blocks_identical(
            groups
        ):
            return dims
    raise ConfigurationError(
        f"{workload.name} is no transformer like Llama: blocks of attention and gated linear layers without biases, "
        f"and "
        "scores that are not the embedding.\n  use a workload like llama2-7b or llama3-70b"
    )


def _blocks_identical(groups: Sequence[tuple[object, list[tuple[int, ...]]]]) -> bool:
    """Return whether all blocks have the same weight shapes."""
    blocks = zip(groups[::2], groups[1::2], strict=True)
    return len({tuple(chain(attention[1], mlp[1])) for attention, mlp in blocks}) == 1
