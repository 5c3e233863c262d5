"""How many steps a method needs to a target, over those of synchronous training: measured on a small task.

A grid of `geartrain compare --task ... --target-loss X --out DIR` trains methods until they have learned as much. The
ratio of their steps is the price of what they change in learning; that it is the same for another model and another
number of workers is an assumption, which a plan that uses it says.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter, ValidationError

from geartrain.analysis.compare.folder import COMPARE, read_grid
from geartrain.common.errors import ConfigurationError
from geartrain.common.read import read_json

_REFERENCE = "synchronous"


@dataclass(frozen=True, kw_only=True)
class Statistics:
    """What was measured.

    Attributes:
        task, target: what was trained, and until when.
        ranks, batch: workers and global batch of the runs.
        date: when the grid came to its end.
        factors: strategy, as it was written -> its steps over those of synchronous training.
        unreached: strategies that did not come to the target, with the steps that they were given.
    """

    task: str
    target: str
    ranks: int
    batch: int
    date: str
    factors: Mapping[str, float]
    unreached: Mapping[str, int]

    @staticmethod
    def read(folder: Path) -> Statistics:
        """The steps of a grid with targets; ConfigurationError where the folder holds none that can be compared."""
        grid, rows = read_grid(folder), _rows(folder)
        asked = grid["asked"]
        if asked.get("target_loss") is None and asked.get("target_metric") is None:
            raise ConfigurationError(
                f"the runs in {str(folder)!r} had no target, so they do not show how many steps a strategy needs\n"
                "  make them with geartrain compare --target-loss X, or --target-metric X"
            )
        ranks, rows = _comparable(folder, rows)
        steps = {row.strategy: row.steps for row in rows if row.time_to_target is not None}
        return Statistics(
            task=str(asked.get("task")),
            target=_target(asked),
            ranks=ranks,
            batch=next(iter(grid["cells"].values()))["batch"],
            date=datetime.fromtimestamp((folder / COMPARE).stat().st_mtime, UTC).date().isoformat(),
            factors={strategy: count / steps[_REFERENCE] for strategy, count in steps.items()},
            unreached={row.strategy: row.steps for row in rows if row.time_to_target is None},
        )

    @property
    def origin(self) -> str:
        """Where the numbers come from, in a sentence."""
        return (
            f"steps to a {self.target} measured on {self.task} with {self.ranks} workers and a batch of {self.batch} "
            f"({self.date}); the same ratio is assumed here"
        )


class _Row(BaseModel):
    """What counts here of a cell in compare.json."""

    strategy: str
    cluster: str
    ranks: int
    steps: int
    time_to_target: float | None
    error: str | None


def _rows(folder: Path) -> list[_Row]:
    if not (folder / COMPARE).is_file():
        raise ConfigurationError(
            f"the grid in {str(folder)!r} is not finished\n  continue with geartrain compare --resume {folder}"
        )
    content = read_json(folder / COMPARE, "list of results", ConfigurationError)
    try:
        rows = TypeAdapter(list[_Row]).validate_python(content)
    except ValidationError as error:
        raise ConfigurationError(f"{str(folder / COMPARE)!r} is not a list of results: {error}") from error
    return [row for row in rows if row.error is None]


def _comparable(folder: Path, rows: Sequence[_Row]) -> tuple[int, list[_Row]]:
    """The rows of the most workers with which synchronous training came to the target, on one cluster."""
    reached = [row for row in rows if row.strategy == _REFERENCE and row.time_to_target is not None and row.steps > 0]
    if not reached:
        raise ConfigurationError(
            f"in {str(folder)!r} no run of {_REFERENCE} reached the target, and the others are compared with it\n"
            f"  add {_REFERENCE} to --strategies, or give more --steps"
        )
    one = max(reached, key=lambda row: row.ranks)
    return one.ranks, [row for row in rows if (row.cluster, row.ranks) == (one.cluster, one.ranks)]


def _target(asked: Mapping[str, Any]) -> str:
    parts = [
        f"{name} of {asked[f'target_{name}']:g}"
        for name in ("loss", "metric")
        if asked.get(f"target_{name}") is not None
    ]
    return " and a ".join(parts)
