"""Which blocks of a model treat each position of a sequence apart, so that workers can share its positions out.

    a block takes and hands on (samples, positions, features)
    outside of split linear maps it has norms, sums, dropout and other operations that look at one position at a time

So a transformer's blocks do, and the norm after the last one. A block does not where a linear map stays whole, where
positions meet outside of attention, or where it adds something of its own to them, such as an embedding of places.

Source: Korthikanti et al.: Reducing Activation Recomputation in Large Transformer Models (2022, arXiv 2205.05198,
section 4.2.2).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.perf.capture.memory_tracker import memory_of, tensors_in
from geartrain.perf.workload.spec import SequenceBlock, Split

_EACH = frozenset(
    """
    add add_ sub sub_ mul mul_ div div_ neg pow sqrt rsqrt exp tanh sigmoid relu relu_ gelu silu silu_ clamp where mean
    native_dropout bernoulli_ clone copy_ _to_copy detach alias empty_like zeros_like ones_like
    native_layer_norm _fused_rms_norm
    """.split()  # noqa: SIM905
)
"""Operations that can treat positions apart; shapes say whether they do."""


def hidden_of(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
    """What a block works on: the first tensor of (samples, positions, features) that it is given."""
    given = (*args, *kwargs.values())
    return next((one for one in given if isinstance(one, Tensor) and one.dim() == 3 and one.is_floating_point()), None)


def handed_on(output: Any) -> Any:
    """What a block hands on: what it returns, or the first of it."""
    return output[0] if isinstance(output, tuple) else output


@dataclass(eq=False)
class _Block:
    """A call of a block.

    Attributes:
        taken: what it works on.
        after: the block that made that.
        live: the memory of what depends on it position by position.
        columns, rows: the linear maps that took it, and those that gave it back.
        parameters: those that met it.
        apart: whether it has treated positions apart so far.
        whole: whether something else than a later block's positions needs what it handed on.
    """

    name: str
    taken: Tensor
    after: _Block | None
    live: set[StorageWeakRef]
    columns: set[str] = field(default_factory=set)
    rows: set[str] = field(default_factory=set)
    parameters: list[str] = field(default_factory=list)
    apart: bool = True
    whole: bool = False


class Positions:
    """Told of all that a model does, it finds such blocks.

    Args:
        model: on the meta device.
    """

    def __init__(self, model: nn.Module) -> None:
        self._parameters = {memory_of(parameter): name for name, parameter in model.named_parameters()}
        self._blocks: list[_Block] = []
        self._made: dict[StorageWeakRef, _Block] = {}
        self._here: _Block | None = None

    def enter(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """A block runs."""
        taken = hidden_of(args, kwargs)
        if taken is not None:
            self._here = _Block(name, taken, self._made.get(memory_of(taken)), {memory_of(taken)})
            self._blocks.append(self._here)

    def leave(self, output: Any) -> None:
        """It has run."""
        block, self._here = self._here, None
        if block is None:
            return
        made = handed_on(output)
        others = [memory_of(one) for one in tensors_in(output) if one is not made]
        alike = isinstance(made, Tensor) and made.shape == block.taken.shape and memory_of(made) in block.live
        if alike and block.live.isdisjoint(others):
            self._made[memory_of(made)] = block
        else:
            block.apart = False

    def into_map(self, name: str, given: Any, inside: bool) -> None:
        """A linear map runs; `inside` says whether it takes what split ones have made."""
        block = self._here
        for tensor in tensors_in(given):
            key = memory_of(tensor)
            self._needs_whole(key)
            if block is not None and inside:
                block.rows.add(name)
            elif block is not None and key in block.live:
                block.columns.add(name)
                block.apart &= tensor.shape[:2] == block.taken.shape[:2]

    def out_of_map(self, name: str, output: Tensor) -> None:
        """It has run."""
        if self._here is not None and name in self._here.rows:
            self._here.live.add(memory_of(output))

    def seen(self, operation: str, given: Mapping[StorageWeakRef, Tensor], result: Any, inside: bool) -> None:
        """An operation outside of linear maps; `inside` says whether it takes what split ones have made."""
        for key in given:
            self._needs_whole(key)
        block = self._here
        if block is None or block.live.isdisjoint(given):
            return
        for key, tensor in given.items():
            if tensor.dim() and key not in block.live:
                name = self._parameters.get(key)
                block.apart &= name is not None and tensor.dim() == 1
                block.parameters += [name] if name is not None and name not in block.parameters else []
        made = [tensor for tensor in tensors_in(result) if tensor.numel()]
        block.apart &= operation in _EACH and not inside
        block.apart &= all(tensor.shape[:2] == block.taken.shape[:2] for tensor in made)
        block.live.update(map(memory_of, made))

    def _needs_whole(self, key: StorageWeakRef) -> None:
        """Who takes what a block has handed on, and is no later block that works on it, needs all of it."""
        maker = self._made.get(key)
        if maker is not None and (self._here is None or key not in self._here.live):
            maker.whole = True

    def found(self, splits: Sequence[Split], result: Any) -> tuple[SequenceBlock, ...]:
        """The blocks, given what the model returned and the linear maps that can be split."""
        for tensor in tensors_in(result):
            self._needs_whole(memory_of(tensor))
        columns, rows = ({name for split in splits for name in getattr(split, way)} for way in ("columns", "rows"))
        often = Counter(block.name for block in self._blocks)

        def is_good(block: _Block) -> bool:
            maps = block.columns | block.rows
            mine = [split for split in splits if maps & {*split.columns, *split.rows}]
            together = all({*split.columns} <= block.columns and {*split.rows} <= block.rows for split in mine)
            split = block.columns <= columns and block.rows <= rows
            return block.apart and together and split and often[block.name] == 1

        good = set(filter(is_good, self._blocks))
        for block in self._blocks:
            if block.after is not None and block not in good:
                block.after.whole = True
        return tuple(
            SequenceBlock(
                module=block.name,
                positions=block.taken.shape[1],
                width=block.taken.shape[2],
                after=block.after.name if block.after in good else "",
                whole=block.whole,
                parameters=tuple(block.parameters),
            )
            for block in self._blocks
            if block in good
        )
