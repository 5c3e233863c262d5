"""`RankedMethod`, one row of the leaderboard, and the rows for the training library's own strategies."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from typing import get_args

from geartrain.core.strategy_parser import split_name_and_options
from geartrain.papers.shared.leaderboard.jobs import DENSE_FAMILIES, ModelFamily


@dataclass(frozen=True)
class RankedMethod:
    """One row of the leaderboard.

    Attributes:
        name: Names the row and its record.
        space: A strategy whose options may list alternatives, as in "local_sgd:period=8,codec=int8|none". For an
            exact strategy, all combinations are predicted, and `tune` chooses the options that are not named. For
            any other, tuning starts from the first values, and also doubles and halves the integers.
        batch_split: See `geartrain.Run`. None leaves it to the strategy.
        is_tuned: If False, it trains as written, with the task's own batch size and learning rate.
        families: The kinds of model for which it has a row.
        fixed_options: The integer options that define the method, and that tuning must not change.
    """

    name: str
    space: str
    batch_split: str | None = "equal"
    is_tuned: bool = True
    families: tuple[ModelFamily, ...] = field(default=DENSE_FAMILIES, repr=False, compare=False)
    fixed_options: tuple[str, ...] = field(default=(), repr=False, compare=False)

    @staticmethod
    def of(space: str, families: tuple[ModelFamily, ...] = DENSE_FAMILIES) -> RankedMethod:
        """Return the method that is named after its strategy."""
        return RankedMethod(space.partition(":")[0], space, families=families)

    @property
    def strategy_name(self) -> str:
        """The name of the strategy, without options."""
        return self.space.partition(":")[0]

    def num_workers(self, available: int) -> int:
        """Return how many of a job's workers the method uses."""
        return 1 if self.strategy_name == "single" else available

    def variants(self) -> list[str]:
        """Return a strategy for each combination of the alternatives. Some may be invalid."""
        _, options = split_name_and_options(self.space)
        combinations = itertools.product(*(text.split("|") for text in options.values()))
        return [self._format(dict(zip(options, values, strict=True))) for values in combinations]

    def neighbors(self, strategy: str) -> list[str]:
        """Return the strategies that differ from `strategy` by one step in one option. Some may be invalid."""
        _, alternatives = split_name_and_options(self.space)
        _, defaults = split_name_and_options(self.variants()[0])
        _, given = split_name_and_options(strategy)
        current = defaults | given
        found = []
        for option, text in alternatives.items():
            values = text.split("|")
            if text.isdigit() and option not in self.fixed_options:
                number = int(current[option])
                half_period = int(current.get("period", 0)) // 2  # A delay of one step would gain too little to win.
                values = [str(2 * number or half_period or 1), str(number // 2)]
            found += [self._format(current | {option: value}) for value in values if value != current[option]]
        return found

    def _format(self, options: dict[str, str]) -> str:
        items = ",".join(f"{option}={value}" for option, value in options.items())
        return f"{self.strategy_name}:{items}" if items else self.strategy_name


TUNED_DDP = RankedMethod("ddp tuned", "ddp")
DEFAULT_DDP = RankedMethod("ddp default", "ddp", is_tuned=False)
AUTO = RankedMethod("auto", "auto", batch_split=None, is_tuned=False)
AUTO_HINT = RankedMethod("local_sgd as hinted", "local_sgd", batch_split=None, is_tuned=False)
"""The setting that `auto` suggests on each network. See `runs.first_strategy`."""

LOOK_AHEAD = RankedMethod("look-ahead", "ddp:delay=1,codec=int4", fixed_options=("delay",))
ONE_WORKER = RankedMethod.of("single:num_microbatches=1|16", get_args(ModelFamily))

TRAINED_METHODS = (
    ONE_WORKER,
    DEFAULT_DDP,
    TUNED_DDP,
    RankedMethod("ddp by speed", "ddp", batch_split="speed"),
    AUTO,
    AUTO_HINT,
    LOOK_AHEAD,
    RankedMethod.of("local_sgd:period=8,codec=int8|none|int4,delay=2"),
    RankedMethod.of("diloco:period=10"),
    RankedMethod.of("dpsgd:period=4"),
    RankedMethod.of("powersgd:rank=4"),
    RankedMethod.of("async_sgd:grads_per_update=2"),
)
"""The baselines, and one method of each family. Papers add theirs in their READMEs."""

# Most strategies can use only the backend's collectives. A better algorithm for DDP alone would hide their gains.
DDP = RankedMethod.of("ddp:exchange=native", get_args(ModelFamily))
FSDP = RankedMethod.of("fsdp:activation_checkpoint=none|full,num_microbatches=1|4")
PIPELINE = RankedMethod.of("pipeline:pp=2|4|8|16,num_microbatches=4|16|64,activation_checkpoint=none|full")
TABLE_WISE = RankedMethod.of("table_wise")

PREDICTED_METHODS = (
    DDP,
    FSDP,
    PIPELINE,
    ONE_WORKER,
    RankedMethod("ddp by speed", DDP.space, batch_split="speed"),
    RankedMethod.of("parameter_server"),
    RankedMethod.of("peer_to_peer"),
)
