"""Generates the leaderboard's page from its records."""

import math
from statistics import geometric_mean

from geartrain.common.number_format import format_number
from geartrain.papers.shared.leaderboard.board import Cell, Leaderboard
from geartrain.papers.shared.leaderboard.jobs import JOBS, SEEDS, Job, TrainedJob
from geartrain.papers.shared.leaderboard.method import LOOK_AHEAD, ONE_WORKER, RankedMethod
from geartrain.papers.shared.leaderboard.speedups import cell_text, format_speedup
from geartrain.papers.standings import recorded_leaderboard
from geartrain.strategies import parse
from tests.docs.markdown import generated_block, markdown_table
from tests.strategy_docs import url_of

GUIDE = {
    "auto": "you are unsure. It measures your machines and chooses, and never takes local steps.",
    "ddp": "the model fits on each device, and the links are fast. If speeds differ, add `--batch-split speed`.",
    LOOK_AHEAD.space: "the links are slow. This is look-ahead: it sends four bits, during the next step.",
    "single": "the links are very slow. Check it first, because one worker often beats exact training on several.",
    "fsdp": "the training state does not fit on one device, and the links are fast.",
    "pipeline": "a large transformer has to cross slower links, or does not fit.",
    "spp": "gradients are large and activations small. It plans a pipeline for your model and links.",
    "stanza": "a CNN has most of its weights in dense layers, like VGG, and the links are slow.",
    "table_wise": "the model consists mostly of embedding tables.",
    "local_sgd": "the links are too slow even for look-ahead. `auto` prints a setting, and its cost in quality.",
    "cached_gear": "an item encoder takes most of a recommender's step. It costs quality; try a frozen encoder first.",
}

INTRODUCTION = """\
# Leaderboard

## Which strategy to use

These eleven cover most jobs. The last two train a worse model in the same steps. Look-ahead, which
[`auto`](../train/auto.md) takes on slow links, needs a few percent more steps.
The others give the same weights as one process."""

LEGEND = f"""\
To check a choice on your own job, [compare the candidates](../research/compare.md).

## Reading the tables

Each cell is a method's speedup over the baseline in the first row. Trained jobs also show the 95 % confidence interval
over {len(SEEDS)} seeds. **Bold** marks a gain of at least 5 % whose interval excludes 1, unless one worker is faster
still. A dash means that the method cannot run the job, and "+2 servers" that it needs two parameter servers besides the
workers. A cell whose tuning did not fit our compute budget is marked "not run". All times are simulated or predicted;
nothing ran on a GPU. A table leaves out the methods that are meant for other kinds of model."""

METHOD = """\
## How we rank

**Trained jobs** measure the time to a target on four simulated CPUs of 20 GFLOP/s. The networks are links of 20 Mbit/s,
links of 10 Gbit/s, and the same with one CPU three times slower. The models
are small, so what carries over to yours is the ratio of communication to compute.

`ddp default` and `auto` run as users get them, with the task's batch size and learning rate. So does
`local_sgd as hinted`, the setting that `auto` suggests on thin links; a dash means that it suggests none.
All other methods are
tuned for each network, on a separate seed. The search doubles and halves the learning rate, the batch size and options
such as the period, until no neighboring setting is faster within the job's steps. For methods that change learning,
a neighbor must gain 5 %, and a synchronous one is skipped if it would lose even with the steps of tuned exact training,
unless the method has needed fewer. If a reported seed misses the target, up to two more settings are tried.
Predictions choose the options of exact methods. Data-parallel workers get equal
batches, except in `ddp by speed`, `auto` and its hint.

Speedups are geometric means, paired by seed, with Student's t intervals. They exclude the noise of tuning, so
[race close methods](../research/search.md) on your own job. Exact methods share their trainings, so they have
no interval at the baseline's batch size and learning rate.

**Predicted jobs** compare the step time of exact methods on 16 V100s, as `predict` does. The networks are the
[presets](clusters.md) `dtfm-worldwide`, `ethernet-10g`, `v100x8-25g` and `ethernet-100g`, and the last with one GPU at
half speed. All methods use the backend's collective algorithms, so none gets a hierarchical all-reduce.
Parameter servers may use additional nodes, and `switchml` assumes a switch that can sum. It is ranked with the
exact methods, although it rounds the gradients to integers.

[The papers' pages](papers.md) test the other methods in their own settings, such as PBox with its ten network cards.

## Repeat or add a cell

In a checkout of the repository, this command measures one cell again, prints its speedup, and updates this page:

```bash
python -m tests.leaderboard_records stanza --jobs VGG-16 \\
    --networks "10 Gbit/s" --repeat
```

Without `--repeat`, it measures only cells that are missing or out of date. A predicted cell takes seconds, and a
trained one up to a quarter of a CPU hour. Exact methods reuse the recorded steps to the target.
`CONTRIBUTING.md` says how to enter another method."""


def generate_page() -> str:
    board = recorded_leaderboard()
    parts = []
    for job in JOBS:
        parts += job_section(board, job)
    rows = []
    for strategy, text in GUIDE.items():
        rows.append([f"[<code>{breakable(strategy)}</code>]({url_of(parse(strategy).name, 'reference')})", text])
    guide = markdown_table(["use", "when"], rows)
    return "\n\n".join([INTRODUCTION, guide, LEGEND, generated_block("\n\n".join(parts)), METHOD])


def job_section(board: Leaderboard, job: Job) -> list[str]:
    if isinstance(job, TrainedJob):
        heading = f"## {job.name[0].upper()}{job.name[1:]}, trained"
        subject = f"The time of `{job.task}` to {job.target:g} {job.metric}, in at most {job.max_steps:,} steps."
    else:
        heading = f"## {job.name}, predicted"
        subject = f"A step of `{job.workload}` with a batch of {job.batch:,}."

    cells = {method: [board.cell(method, job, network) for network in job.networks] for method in board.methods(job)}
    refused = [method for method in cells if all(cell.measurement.failure for cell in cells[method])]
    missing = [method for method in cells if not any(cell.measurement.has_run for cell in cells[method])]
    methods = [method for method in cells if method not in refused + missing]
    if not isinstance(job, TrainedJob):  # Trained methods keep their order, since many of their intervals overlap.
        methods.sort(key=lambda method: -mean_speedup(cells[method]))

    baselines = ["*baseline*"]
    for network in job.networks:
        baseline = board.baseline(job, network)
        measurement = board.measurement(baseline, job, network)
        seconds = f"{format_number(measurement.mean)}&nbsp;s" if measurement.times else "no time"
        baselines.append(f"*{breakable(baseline.name)}, {seconds}*")
    rows = [[link(method), *table_cells(board, method, job)] for method in methods]
    headers = ["method", *(network.name for network in job.networks)]
    parts = [heading, subject, markdown_table(headers, [baselines, *rows])]
    if missing:
        parts.append(f"We have not tuned these on this job: {', '.join(map(link, missing))}.")
    if refused:
        parts.append(f"These cannot run it: {', '.join(map(link, refused))}.")
    return [*parts, "<details markdown><summary>Settings</summary>", settings_table(board, job, methods), "</details>"]


def mean_speedup(cells: list[Cell]) -> float:
    speedups = [cell.speedup.estimate for cell in cells if cell.speedup]
    return geometric_mean(speedups) if speedups else 0.0


def table_cells(board: Leaderboard, method: RankedMethod, job: Job) -> list[str]:
    """Return a method's speedups."""
    texts = []
    for network in job.networks:
        cell = board.cell(method, job, network)
        alone = board.cell(ONE_WORKER, job, network)
        loses_to_one_worker = alone.measurement.mean < cell.measurement.mean
        text = cell_text(cell)
        if cell.is_faster and not loses_to_one_worker:
            text = f"**{text}**"
        notes = []
        if cell.speedup and not math.isclose(cell.speedup.low, cell.speedup.high):
            notes.append(f"{format_speedup(cell.speedup.low)}&ndash;{format_speedup(cell.speedup.high)}")
        if cell.speedup and (servers := num_dedicated_servers(cell.measurement.strategy, job.workers)):
            notes.append(f"+{servers} {'server' if servers == 1 else 'servers'}")
        texts.append(text + "".join(f"<br><small>{note}</small>" for note in notes))
    return texts


def num_dedicated_servers(name: str, workers: int) -> int:
    strategy = parse(name)
    if strategy.name == ONE_WORKER.name:
        return 0
    return sum(service.where == "dedicated" for service in strategy.roles(workers).services)


def settings_table(board: Leaderboard, job: Job, methods: list[RankedMethod]) -> str:
    rows = []
    for method in methods:
        networks_by_setting = {}
        for network in job.networks:
            measurement = board.measurement(method, job, network)
            if not measurement.seconds:
                continue
            setting = f"<code>{breakable(measurement.strategy)}</code>"
            if measurement.unused_workers:
                setting += f" on {job.workers - measurement.unused_workers} of {job.workers} workers"
            if isinstance(job, TrainedJob):
                setting += f", batch {measurement.batch}, learning rate &times;{measurement.lr_scale:g}"
            networks_by_setting.setdefault(setting, []).append(network.name)
        for setting, networks in networks_by_setting.items():
            where = "all" if len(networks) == len(job.networks) else ", ".join(networks)
            rows.append([breakable(method.name), where, setting])
    return markdown_table(["method", "networks", "setting"], rows)


def link(method: RankedMethod) -> str:
    return f"[{breakable(method.name)}]({url_of(method.strategy_name, 'reference')})"


def breakable(name: str) -> str:
    """Allow line breaks within a name, so that a table fits a phone."""
    for separator in "_:,":
        name = name.replace(separator, f"{separator}<wbr>")
    return name
