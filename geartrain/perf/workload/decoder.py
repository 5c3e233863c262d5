"""`Decoder`: the extents of a transformer like Llama, read off a workload."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

from geartrain.common.errors import ConfigurationError
from geartrain.perf.workload.spec import Workload


@dataclass(frozen=True, kw_only=True)
class Decoder:
    """Blocks of attention and gated linear maps without biases, between an embedding and scores of their own.

    Attributes:
        tokens: of a sample.
        width: of a token's vector.
        queries, keys: outputs of these linear maps; values have as many as keys.
        head: width of a head.
        inner: between the gated maps.
        depth: blocks.
        vocabulary: words.
    """

    tokens: int
    width: int
    queries: int
    keys: int
    head: int
    inner: int
    depth: int
    vocabulary: int

    @property
    def block_numel(self) -> int:
        """Parameters of a block, with two norms."""
        maps = 2 * self.queries + 2 * self.keys + 3 * self.inner
        return (maps + 2) * self.width


def decoder(workload: Workload) -> Decoder:
    """What a workload consists of; ConfigurationError where it is no such transformer."""
    shapes = {parameter.name: parameter.shape for parameter in workload.parameters}
    groups = [(split, [shapes[f"{name}.weight"] for name in split.columns]) for split in workload.splits]
    attention, gated = groups[::2], groups[1::2]
    counts = [len(columns) for _, columns in groups]
    plain = all(part.single and not part.shared for part in workload.parts[:-1])
    if plain and counts and counts == [3, 2] * len(gated):
        split, (queries, keys, _) = attention[0]
        found = Decoder(
            tokens=workload.parts[0].shape[0],
            width=queries[1],
            queries=queries[0],
            keys=keys[0],
            head=keys[0] // split.pieces,
            inner=gated[0][1][0][0],
            depth=len(gated),
            vocabulary=workload.parameters[0].shape[0],
        )
        ends = (2 * found.vocabulary + 1) * found.width
        if workload.num_parameters == found.depth * found.block_numel + ends and _alike(groups):
            return found
    raise ConfigurationError(
        f"{workload.name} is no transformer like Llama: blocks of attention and gated linear layers without biases, "
        f"and "
        "scores that are not the embedding.\n  use a workload like llama2-7b or llama3-70b"
    )


def _alike(groups: Sequence[tuple[object, list[tuple[int, ...]]]]) -> bool:
    """Whether all blocks have the same shapes."""
    blocks = zip(groups[::2], groups[1::2], strict=True)
    return len({tuple(chain(one[1], other[1])) for one, other in blocks}) == 1
