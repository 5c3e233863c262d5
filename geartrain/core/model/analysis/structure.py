"""Describes a model's blocks and the layers that can be sharded. It needs no PyTorch."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Block:
    """One or more consecutive modules: the unit of parameter sharding and pipeline partitioning.

    Attributes:
        modules: Submodule names, in order. A layer belongs to the block that contains its module.
        shape: Output shape without the batch dimension. For the last block, that of the model's output.
        dtype: PyTorch name of the output dtype.
        element_size: Bytes per output element.
        has_single_output: Whether one returned tensor is all that later blocks need from this and earlier blocks.
            Otherwise `shape` counts the elements of everything they need.
        tied_parameters: Names of parameters that other blocks also use, such as an embedding tied to the LM head.
    """

    modules: tuple[str, ...]
    shape: tuple[int, ...]
    dtype: str = "float32"
    element_size: int = 4
    has_single_output: bool = True
    tied_parameters: tuple[str, ...] = ()

    @property
    def numel(self) -> int:
        """The number of output elements per sample."""
        count = 1
        for extent in self.shape:
            count *= extent
        return count

    def contains(self, name: str) -> bool:
        """Return whether the layer or parameter with this qualified name belongs to the block."""
        return any(name == module or name.startswith(f"{module}.") for module in self.modules)


@dataclass(frozen=True, kw_only=True)
class TensorParallelLinearPair:
    """Column- and row-parallel linear layers that tensor parallelism shards together.

    See `geartrain.core.model.analysis.tp_analysis`.

    Attributes:
        columns: Modules sharded along their output features.
        rows: Modules that consume those outputs, sharded along their input features.
        num_slices: Number of heads or features to shard. The TP degree must divide it.
    """

    columns: tuple[str, ...]
    rows: tuple[str, ...]
    num_slices: int


@dataclass(frozen=True, kw_only=True)
class SequenceParallelBlock:
    """A block that treats tokens independently outside its tensor-parallel layers, as sequence parallelism requires.

    See `geartrain.core.model.analysis.sp_analysis`.

    Attributes:
        module: Module name.
        seq_len, hidden_size: Its input and output have shape `(batch, seq_len, hidden_size)`.
        producer: Sequence-parallel block that produces its input, or "" if another module does.
        needs_full_output: Whether modules that are not sequence-parallel also read its output.
        parameters: Names of the parameters applied position-wise, such as norm weights.
    """

    module: str
    seq_len: int
    hidden_size: int
    producer: str = ""
    needs_full_output: bool = False
    parameters: tuple[str, ...] = ()

    def contains(self, name: str) -> bool:
        """Return whether the layer or parameter with this qualified name belongs to the block."""
        return name == self.module or name.startswith(f"{self.module}.")
