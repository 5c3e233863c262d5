"""Galvatron against single kinds and fixed mixes of parallelism, each with its best batch within a memory limit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.core.strategy import Strategy
from geartrain.papers.galvatron.method import Galvatron
from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.layout_search import GIB, best_batch, titan_server
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.strategies.model_parallel.parallel import Parallel

# The sizes are those of the authors' profiles. BERT predicts tokens, so it needs GPT-2's head.
_SIZE = "num_layers=32,hidden_size=1280,num_heads=16,dtype=fp32,attention=explicit"
MODELS = {
    "BERT": f"gpt3-1.3b:{_SIZE},n_positions=1024,dropout=0.1,vocab_size=30528,seq_len=512",
    "ViT": f"bert-large:{_SIZE},intermediate_size=5120,vocab_size=1000,seq_len=196",
}
WORKERS = 8
LIMITS_GIB = (8, 12, 16, 20)
BATCHES = (8, 16, 24, 32, 48, 64, 96, 128, 160, 192, 256)
"""The authors try every multiple of 8."""
MICROBATCH_COUNTS = (2, 4, 8, 16)

PUBLISHED_OVER_SINGLE_KIND = 4.38
PUBLISHED_OVER_MIX = 1.55


def _gpipe(pp: int, tp: int = 1) -> list[Strategy]:
    return [Parallel(pp=pp, tp=tp, schedule="gpipe", num_microbatches=count) for count in MICROBATCH_COUNTS]


SINGLE_KINDS: dict[str, Sequence[Strategy]] = {
    "DDP": [Parallel()],
    "FSDP": [Parallel(dp_shard=0)],
    "tensor": [Parallel(tp=WORKERS, vocab_parallel=True)],
    "GPipe": _gpipe(WORKERS),
}
MIX = _gpipe(pp=2, tp=2)
"""DeepSpeed's 3D parallelism, with two replicas."""


def run(lab: Lab) -> Findings:
    """Search every strategy's best batch for each model and memory limit, and time it."""
    models = lab.pick(short={"BERT": "gpt2"}, default=MODELS)
    limits = lab.pick(short=LIMITS_GIB[:1], default=LIMITS_GIB)
    steps: dict[tuple[str, int], dict[str, Prediction]] = {}
    for model, workload in models.items():
        job = FullSizeJob(workload=workload, cluster=titan_server(), workers=WORKERS, batch=WORKERS)
        for limit in limits:
            steps[model, limit] = _time_strategies(lab, job, limit * GIB)

    over_single_kinds = []
    spreads = []
    over_mix = []
    rows = []
    names = [*SINGLE_KINDS, "3D", "Galvatron"]
    for (model, limit), by_name in steps.items():
        rates = {name: step.throughput for name, step in by_name.items()}
        single_kinds = [rates[name] for name in SINGLE_KINDS if name in rates]
        over_single_kinds += [rates["Galvatron"] / rate for rate in single_kinds]
        spreads.append(max(single_kinds) / min(single_kinds))
        if "3D" in rates:
            over_mix.append(rates["Galvatron"] / rates["3D"])
        cells = [f"{rates[name]:.1f}" if name in rates else "-" for name in names]
        best_other = max(rate for name, rate in rates.items() if name != "Galvatron")
        rows.append([f"{model}, {limit} GiB", *cells, f"{rates['Galvatron'] / best_other:.2f}x"])

    plots = []
    for model in models:
        lines = {}
        for name in names:
            fitting = [limit for limit in limits if name in steps[model, limit]]
            lines[name] = [(float(limit), steps[model, limit][name].throughput) for limit in fitting]
        memory_axis = ChartAxis(title="memory limit (GiB)", include_zero=False, ticks=limits)
        plots.append(LinePlot(f"{model}-Huge on eight GPUs", memory_axis, ChartAxis(title="samples per second"), lines))

    headline = "largest gain over the slowest single kind of parallelism"
    note = "our baselines are tuned more than the authors'"
    return Findings(
        basis="predicted",
        headline=ratio(headline, max(over_single_kinds), PUBLISHED_OVER_SINGLE_KIND),
        baseline=ratio("the fastest single kind", max(spreads)),
        others=[
            ratio("smallest gain over the best baseline", min(over_single_kinds + over_mix), note=note),
            ratio("largest gain over 3D parallelism", max(over_mix), PUBLISHED_OVER_MIX),
        ],
        tables=[ResultTable("Samples per second (-: does not fit)", ["model, memory", *names, "over the best"], rows)],
        plots=plots,
    )


def _time_strategies(lab: Lab, job: FullSizeJob, limit: int) -> dict[str, Prediction]:
    """Return the simulated step of each strategy that fits in `limit` bytes, at its best batch size."""
    # The paper has micro-batches only in pipelines. With gradient accumulation, every batch would fit.
    search = Galvatron(extended=False, schedule="gpipe", memory_limit=limit)
    galvatron = [replace(search, pp=1, num_microbatches=1)]
    galvatron += [replace(search, pp=pp) for pp in lab.pick(short=(), default=(2, 4, 8))]
    candidates = {**lab.pick(short={"FSDP": SINGLE_KINDS["FSDP"]}, default=SINGLE_KINDS), "3D": MIX}
    batches = lab.pick(short=BATCHES[:1], default=BATCHES)

    steps = {}
    for name, variants in {**candidates, "Galvatron": galvatron}.items():
        with lab.stage(f"searching the batch size of {name}"):
            best = best_batch(job, variants, batches, limit)
        if best is not None:
            steps[name] = lab.simulate(replace(job, batch=best.spec.batch), best.spec.strategy)
    return steps
