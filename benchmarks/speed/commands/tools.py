"""The cases that predict, report, list and diagnose."""

from __future__ import annotations

import csv
import json
from functools import partial
from pathlib import Path

import torch
from torch.utils.flop_counter import FlopCounterMode

import geartrain as gt
from benchmarks.speed.commands import job, task
from benchmarks.speed.commands.case import Case, Prepare, Work, Workspace

IMPORT_TORCH = "`import torch`"
FLOP_COUNTER = "`FlopCounterMode`"
ONE_CHART = "one chart in Altair"

DRAW_CHART = """
import json, pathlib, sys
import altair
files = pathlib.Path(sys.argv[1]).glob("*/steps.jsonl")
rows = [{"run": file.parent.name, **json.loads(line)} for file in files for line in file.open()]
values = [{key: row[key] for key in ("run", "step", "loss")} for row in rows]
altair.Chart({"values": values}).mark_line().encode(x="step:Q", y="loss:Q", color="run:N").save("chart.svg")
"""


def _import_torch(space: Workspace) -> Work:
    return space.python("-c", "import torch")


def _fixed_command(*arguments: str) -> Prepare:
    return lambda space, _: (space.command(*arguments), _import_torch(space))


def _fixed_call(call: str) -> Prepare:
    """Time a function in a new interpreter, since it keeps what it has read, or is the first thing that one calls."""
    return lambda space, _: (space.python("-c", f"import geartrain as gt; gt.{call}"), _import_torch(space))


def _predict_command(space: Workspace, workers: int) -> tuple[Work, Work]:
    flags = ["--gpu", f"{workers}xh100", "--batch", workers, "--strategies", "fsdp:activation_checkpoint=full"]

    def predict_with_empty_cache() -> None:
        space.command("predict", "llama3-8b", *flags, XDG_CACHE_HOME=str(space.new_folder()))()

    return predict_with_empty_cache, _import_torch(space)


def _count_flops(depth: int) -> None:
    with FlopCounterMode(display=False):
        job.plain_loop(1, depth)


def _predict(space: Workspace, depth: int) -> tuple[Work, Work]:
    def predict() -> None:
        gt.predict(task=task.make_task(depth), cluster="ethernet-10g", workers=8, strategies="ddp")

    return predict, partial(_count_flops, depth)


def _analyze_operators(space: Workspace, depth: int) -> tuple[Work, Work]:
    return lambda: gt.analyze_operators(job.make_model(depth), torch.randn(32, 48)), partial(_count_flops, depth)


def _comparison(space: Workspace, steps: int) -> gt.Comparison:
    options = {"cluster": "ethernet-1g", "workers": 2, "jobs": 1, "progress": False}
    return gt.compare(task=task.task, strategies="ddp,local_sgd", steps=steps, out=space.folder / "runs", **options)


def _report_command(space: Workspace, steps: int) -> tuple[Work, Work]:
    _comparison(space, steps)
    return space.command("report", "runs"), space.python("-c", DRAW_CHART, "runs")


def _read_steps(folder: Path) -> list[dict[str, object]]:
    lines = [line for file in folder.glob("*/steps.jsonl") for line in file.read_text().splitlines()]
    return [json.loads(line) for line in lines]


def _draw_chart(space: Workspace) -> None:
    import altair

    values = [{key: row[key] for key in ("rank", "step", "loss")} for row in _read_steps(space.folder / "runs")]
    chart = altair.Chart({"values": values}).mark_line().encode(x="step:Q", y="loss:Q", color="rank:N")
    chart.save(space.folder / "chart.svg")


def _write_report(space: Workspace, steps: int) -> tuple[Work, Work]:
    _comparison(space, steps)
    return partial(gt.write_report, space.folder / "runs"), partial(_draw_chart, space)


def _combine_reports(space: Workspace, steps: int) -> tuple[Work, Work]:
    results = {"runs": _comparison(space, steps)}
    return partial(gt.combine_reports, results, space.folder / "all.html", overwrite=True), partial(_draw_chart, space)


def _export(space: Workspace, steps: int) -> tuple[Work, Work]:
    _comparison(space, steps)

    def write_csv() -> None:
        rows = _read_steps(space.folder / "runs")
        with (space.folder / "steps.csv").open("w") as file:
            csv.DictWriter(file, {key for row in rows for key in row}).writerows(rows)

    return lambda: gt.export(space.folder / "runs", f"csv:{space.new_folder()}"), write_csv


CASES = (
    Case("geartrain list", "strategies", None, IMPORT_TORCH, _fixed_command("list", "strategies")),
    Case("geartrain predict", "Llama 3 8B on {} GPUs", 8, IMPORT_TORCH, _predict_command),
    Case("gt.predict", "{} blocks", 4, FLOP_COUNTER, _predict),
    Case("gt.analyze_operators", "{} blocks", 4, FLOP_COUNTER, _analyze_operators),
    Case("geartrain report", "{} steps", 50, ONE_CHART, _report_command),
    Case("gt.write_report", "{} steps", 50, ONE_CHART, _write_report),
    Case("gt.combine_reports", "{} steps", 50, ONE_CHART, _combine_reports),
    Case("gt.export", "{} steps", 50, "`json` to `csv`", _export),
    Case("geartrain reproduce", "`stanza`", None, IMPORT_TORCH, _fixed_command("reproduce", "stanza")),
    Case("gt.reproduce", "`stanza`", None, IMPORT_TORCH, _fixed_call("reproduce('stanza')")),
    Case("gt.recorded_papers", "all papers", None, IMPORT_TORCH, _fixed_call("recorded_papers()")),
    Case("geartrain doctor", "one machine", None, IMPORT_TORCH, _fixed_command("doctor")),
    Case("gt.doctor", "one machine", None, IMPORT_TORCH, _fixed_call("doctor()")),
    Case("gt.self_test", "one worker", None, IMPORT_TORCH, _fixed_call("self_test(workers=1)")),
)
