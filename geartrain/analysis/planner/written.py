"""A plan as Python, as TOML and as a command: all three say the same and run as they are.

The program trains a task, on processes of the machine that it is started on. Of a workload there are shapes only, so
there it says what a step takes.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, fields
from typing import Any

import tomlkit

from geartrain.analysis.planner.ask import Plan, with_setting
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.strategy_format import written

STEPS = 50
"""That the program trains, as many as `geartrain compare` does."""


@dataclass(frozen=True, kw_only=True)
class Names:
    """What the user called the things that a plan is for.

    Attributes:
        kind: "workload" or "task".
        subject: its name.
        cluster: a preset's name, or a file.
        shares: how batches are dealt, where the plan deals them otherwise than the cluster says.
    """

    kind: str
    subject: str
    cluster: str
    shares: str | None = None

    def chosen(self, checkpointing: str) -> str:
        """The subject with a choice of checkpointing."""
        return with_setting(self.subject, f"activation_checkpoint={checkpointing}") if checkpointing else self.subject


def as_command(plan: Plan, names: Names) -> str:
    """The command line that runs the plan: of a workload the motions of a few steps, of a task the training."""
    best = plan.best
    words = ["geartrain", "compare", f"--{names.kind}", names.chosen(best.checkpointing)]
    words += ["--cluster", names.cluster, "--ranks", str(best.ranks), "--batch", str(best.batch)]
    words += ["--strategies", str(best.strategy)]
    if names.shares:
        words += ["--batch-split", names.shares]
    if str(plan.ask.model) != "roofline":
        words += ["--compute", str(plan.ask.model)]
    return shlex.join(words)


def as_toml(plan: Plan, names: Names) -> str:
    """Workload or task, cluster, ranks and batch, and the strategy as a table that `from_table` reads."""
    best = plan.best
    document = tomlkit.document()
    document[names.kind] = names.chosen(best.checkpointing)
    document["cluster"] = names.cluster
    document["ranks"] = best.ranks
    document["batch"] = best.batch
    if names.shares:
        document["batch_split"] = names.shares
    table = tomlkit.table()
    table["name"] = best.strategy.name
    for name in _given(best.strategy):
        value = getattr(best.strategy, name)
        # Sizes have a unit, and None is a word.
        plain = isinstance(value, bool | float) or written(best.strategy)[name] == repr(value)
        table[name] = value if plain else written(best.strategy)[name]
    document["strategy"] = table
    return tomlkit.dumps(document)


def as_python(plan: Plan, names: Names) -> str:
    """A program that holds the strategy as a value; of a task it trains, of a workload it predicts a step."""
    question = plan.best.closed.question
    # Whoever starts a run decides what depends on the model and the cluster, so that all ranks bind the same value.
    strategy = question.strategy.planned(question.workload, question.place(), question.batch, question.model)
    return (_TRAINING if names.kind == "task" else _PREDICTION).format(
        kind=type(strategy).__name__,
        settings=", ".join(f"{name}={getattr(strategy, name)!r}" for name in _given(strategy)),
        subject=names.chosen(plan.best.checkpointing),
        cluster=names.cluster,
        ranks=question.ranks,
        batch=question.batch,
        shares=f"\n    batch_split={names.shares!r}," if names.shares else "",
        steps=STEPS,
        model=str(question.model),
    )


def as_json(plan: Plan, names: Names) -> dict[str, Any]:
    """Plain values under the keys of `geartrain plan --json`."""
    best = plan.best
    return {
        "format": 1,
        names.kind: names.chosen(best.checkpointing),
        "cluster": names.cluster,
        "ranks": best.ranks,
        "services": best.services,
        "batch": best.batch,
        "batch_split": plan.ask.cluster.batch_split,
        "activation_checkpoint": best.checkpointing or None,
        "strategy": str(best.strategy),
        "options": written(best.strategy),
        "step_time": best.step_time,
        "steps_factor": best.steps_factor,
        "analytical": best.closed.as_json(),
        "simulated": best.confirmed.as_json() if best.confirmed else None,
        "command": as_command(plan, names),
        "toml": as_toml(plan, names),
        "python": as_python(plan, names),
        "why": list(plan.why),
        "runners_up": [
            {
                "strategy": str(one.strategy),
                "ranks": one.ranks,
                "batch": one.batch,
                "activation_checkpoint": one.checkpointing or None,
                "step_time": one.step_time,
                "steps_factor": one.steps_factor,
                "simulated": one.confirmed is not None,
            }
            for one in plan.runners_up
        ],
        "faster_per_sample": [
            {"strategy": str(one.strategy), "ranks": one.ranks, "batch": one.batch, "step_time": one.step_time}
            for one in plan.faster
        ],
        "rejected": [{"candidate": candidate, "reason": reason} for candidate, reason in plan.rejected],
        "notes": list(plan.notes),
    }


def _given(strategy: Strategy) -> list[str]:
    """The settings that differ from their defaults."""
    return [
        field.name
        for field in fields(strategy)  # type: ignore[arg-type]  # every strategy is a dataclass
        if getattr(strategy, field.name) != field.default
    ]


_TRAINING = """\
import geartrain as gt

run = gt.Run(
    task={subject!r},
    strategy=gt.{kind}({settings}),
    workers={ranks},
    batch={batch},
    engine="real",
)

if __name__ == "__main__":
    # Workers are processes of this machine, so a step takes another time than on the cluster.
    print(run.train(steps={steps}))
"""

_PREDICTION = """\
import geartrain as gt

run = gt.Run(
    workload={subject!r},
    cluster={cluster!r},
    strategy=gt.{kind}({settings}),
    workers={ranks},
    batch={batch},{shares}
    compute={model!r},
)

if __name__ == "__main__":
    # A workload has shapes and no numbers, so nothing is trained: this is what a step takes by closed form.
    print(run.predict())
"""
