"""A plan for each value of one field of a job, as by `geartrain plan --vary`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from geartrain.common.aliases import accepts_ranks
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.result import DisplayItem, Paragraph, Result, render_result_page
from geartrain.core.trace.run_files import pretty_json
from geartrain.planning import summary
from geartrain.planning.plan import find_best_plan
from geartrain.planning.plan_job import PlanJob
from geartrain.planning.result import PlanResult
from geartrain.planning.sweep.axis import JOB_KEYS, AxisValue, parse_sweep_axis
from geartrain.planning.sweep.grid import job_fields_at
from geartrain.simulator.prediction.prediction import describe_fit
from geartrain.trainer.run.config import takes_fields_of


@dataclass(frozen=True, repr=False)
class PlanSweep(Result):
    """For each value of the field `key`, its plan or the reason why there is none."""

    key: str
    plans: Mapping[AxisValue, PlanResult | str]

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        warnings = []
        for value, result in self.plans.items():
            if isinstance(result, str):
                yield Paragraph(f"{self.key}={value}: {result}\n", "red")
                continue
            yield Paragraph(f"{self.key}={value}: {summary.describe_time_and_cost(result.job)}", "bold")
            yield from (Paragraph(str(item), "yellow") for item in result.verdicts if item.outcome != "within")
            yield Paragraph(f"{describe_fit(result.plan.best.analytical)}: {summary.describe_settings(result.job)}\n")
            warnings += result.warnings
        yield from (Paragraph(text, "yellow") for text in dict.fromkeys(warnings))

    def records(self) -> list[dict[str, Any]]:
        return [
            {self.key: value, **({"error": result} if isinstance(result, str) else result.as_json())}
            for value, result in self.plans.items()
        ]

    def as_json(self) -> dict[str, Any]:
        return {"key": self.key, "plans": self.records()}

    def files(self) -> Mapping[str, bytes]:
        return {"plan.json": pretty_json(self.as_json())}

    def to_html(self) -> str:
        return render_result_page("Plans", self.display_items())


@dataclass(frozen=True, kw_only=True)
class _SweepArguments(PlanJob):
    vary: str


@accepts_ranks
@takes_fields_of(_SweepArguments)
def sweep_plans(given: _SweepArguments) -> PlanSweep:
    """Call `geartrain.plan` at each value of `vary`, like "seq_len=2048,8192". Raises the first error if all fail."""
    axis = parse_sweep_axis(given.vary)
    if axis.key not in JOB_KEYS - {"batch_per_worker"}:
        raise ConfigurationError("{} is not an option of plan; vary it with predict", Option("vary", axis.key))
    plans: dict[AxisValue, PlanResult | str] = {}
    errors = []
    for value in axis.values:
        try:
            plans[value] = find_best_plan(replace(given, **job_fields_at({axis.key: value})))
        except ConfigurationError as error:
            errors.append(error)
            plans[value] = str(error).splitlines()[0]
    if len(errors) == len(plans):
        raise errors[0]
    return PlanSweep(given.vary.partition("=")[0], plans)
