"""OSDP against FSDP, for the two models of the authors' scripts. Both are exact, so only throughput is compared."""

from __future__ import annotations

from dataclasses import dataclass, replace

from geartrain.core.splits import candidate_batch_sizes
from geartrain.papers.osdp.method import OSDP
from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.layout_search import GIB, best_batch, titan_server
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.strategies.model_parallel.parallel import Parallel

WORKERS = 8
FSDP_SLICES = 2
"""The fewest slices with which each linear layer gathers its own weight."""


@dataclass(frozen=True, kw_only=True)
class ScriptSetting:
    """A pair of the authors' scripts. The samples are those of each GPU."""

    workload: str
    limit_gib: int
    fsdp_samples: int
    osdp_samples: int
    osdp_slices: int


_GPT = "gpt3-1.3b:n_positions=1024,dtype=fp32,attention=explicit"
# The scripts widen OPT's layers but leave its embeddings 768 wide, which is as many weights as 6,912 full rows.
# OPT has no dropout in attention.
WIDE = ScriptSetting(
    workload=f"{_GPT},num_layers=8,hidden_size=7168,num_heads=56,vocab_size=6912,seq_len=512",
    limit_gib=16,
    fsdp_samples=1,
    osdp_samples=2,
    osdp_slices=4,
)
# The scripts' flag for the vocabulary is ignored: the model learns to add numbers of two digits.
DEEP = ScriptSetting(
    workload=f"{_GPT},num_layers=48,hidden_size=1536,num_heads=48,vocab_size=10,seq_len=6,dropout=0.1",
    limit_gib=8,
    fsdp_samples=96,
    osdp_samples=96,
    osdp_slices=FSDP_SLICES,
)
SHORT = ScriptSetting(workload="alexnet", limit_gib=1, fsdp_samples=1, osdp_samples=1, osdp_slices=FSDP_SLICES)

PUBLISHED_WIDE = 2.78
PUBLISHED_DEEP = 1.22


def run(lab: Lab) -> Findings:
    """Time FSDP and OSDP for both models."""
    wide = lab.pick(short=SHORT, default=WIDE)
    deep = lab.pick(short=SHORT, default=DEEP)
    fsdp = Parallel(dp_shard=0, weight_slices=FSDP_SLICES)

    spec = _job(wide, wide.fsdp_samples).spec(fsdp)
    with lab.stage("searching OSDP's batch size"):
        batch = _osdp(wide).search_batch_size(spec.workload, spec.placement(), spec.framework_compute_model)
    best_job = _job(wide, batch // WORKERS)
    steps = {
        "wide, FSDP": lab.simulate(_job(wide, wide.fsdp_samples), fsdp),
        "wide, OSDP": lab.simulate(_job(wide, wide.osdp_samples), _osdp(wide)),
        "wide, FSDP, best batch": _fsdp_at_best_batch(lab, wide, fsdp),
        "wide, OSDP, best batch": lab.simulate(best_job, _osdp(wide)),
        "deep, FSDP": lab.simulate(_job(deep, deep.fsdp_samples), fsdp),
        "deep, OSDP": lab.simulate(_job(deep, deep.osdp_samples), _osdp(deep)),
    }
    wide_gain = steps["wide, OSDP"].throughput / steps["wide, FSDP"].throughput
    best_throughput = steps["wide, OSDP, best batch"].throughput
    tuned_gain = best_throughput / steps["wide, FSDP, best batch"].throughput
    deep_gain = steps["deep, OSDP"].throughput / steps["deep, FSDP"].throughput

    rows = []
    for name, step in steps.items():
        memory = f"{step.peak_memory.total / GIB:.1f}"
        rows.append([name, str(step.spec.batch), f"{step.step_time:.2f}", f"{step.throughput:.3g}", memory])
    bars = {
        "wide, simulated": wide_gain,
        "wide, both at their best batch": tuned_gain,
        "wide, published": PUBLISHED_WIDE,
        "deep, simulated": deep_gain,
        "deep, published": PUBLISHED_DEEP,
    }
    return Findings(
        basis="predicted",
        headline=ratio("throughput over FSDP's at half the batch, wide model", wide_gain, PUBLISHED_WIDE),
        baseline=ratio(
            "FSDP at its best batch", steps["wide, FSDP, best batch"].throughput / steps["wide, FSDP"].throughput
        ),
        others=[ratio("throughput over FSDP's, deep model", deep_gain, PUBLISHED_DEEP)],
        tables=[ResultTable("Simulated steps", ["run", "batch", "step [s]", "samples/s", "tensors [GiB]"], rows)],
        plots=[BarPlot("OSDP against FSDP on eight GPUs", ChartAxis(title="throughput over FSDP's"), bars)],
    )


def _job(setting: ScriptSetting, samples: int) -> FullSizeJob:
    return FullSizeJob(workload=setting.workload, cluster=titan_server(), workers=WORKERS, batch=WORKERS * samples)


def _osdp(setting: ScriptSetting) -> OSDP:
    return OSDP(memory_limit=setting.limit_gib * GIB, num_microbatches=1, weight_slices=setting.osdp_slices)


def _fsdp_at_best_batch(lab: Lab, wide: ScriptSetting, fsdp: Parallel) -> Prediction:
    """Give the baseline the batch search too."""
    job = _job(wide, wide.fsdp_samples)
    batches = [WORKERS * samples for samples in candidate_batch_sizes()]
    with lab.stage("searching FSDP's batch size"):
        best = best_batch(job, [fsdp], batches, wide.limit_gib * GIB)
    assert best is not None, "the authors' batch fits"
    return lab.simulate(replace(job, batch=best.spec.batch), fsdp)
