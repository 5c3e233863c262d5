"""DaSGD's weak scaling to 256 GPUs, and its accuracy against synchronous SGD on 32 workers."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.papers.shared.estimates import amount
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import changed_cluster
from geartrain.reports.charts import ChartAxis

# The defaults of the authors' training script.
DASGD = "dasgd:period=4,delay=1,local_weight=0.25"
WORKERS = 32
LOCAL_BATCH = 32
# The authors' performance model.
SCALING_LOCAL_BATCH = 128
WORKER_COUNTS = (8, 32, 256)
CLUSTER = changed_cluster("v100x8-25g", topology={"link": {"bandwidth": "70 Gbit/s", "latency": "5 us"}})

S_SGD = "ddp:overlap=false,bucket_size=none"


@dataclass(frozen=True)
class OneCycle:
    """The authors' schedule: up from a hundredth of the learning rate in the first quarter, and then down again."""

    def __call__(self, progress: float) -> float:
        return 0.01 + 0.99 * min(progress / 0.25, (1 - progress) / 0.75)


SCRIPT = "the authors' script"
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 50 epochs",
    task=ImageTask(lr=0.2, momentum=0.9, schedule=OneCycle()),
    samples=50 * MNIST_EPOCH,
    workers=WORKERS,
    batch=WORKERS * LOCAL_BATCH,
    methods={"DaSGD": Method(DASGD), "S-SGD": Method(S_SGD, one_worker_suffices=True)},
    sources=Sources(split=SCRIPT, schedule=SCRIPT, baselines="the abstract", figures="none"),
)


def run(lab: Lab) -> Findings:
    """Time weak scaling, and train both methods for the same steps."""
    alone = lab.simulate(_job(1, SCALING_LOCAL_BATCH), "single").step_time
    efficiencies: dict[str, list[tuple[float, float]]] = {"S-SGD": [], "DaSGD": []}
    rows = []
    for workers in lab.pick(short=(2,), default=WORKER_COUNTS):
        job = _job(workers, SCALING_LOCAL_BATCH)
        synchronous_step = lab.simulate(job, S_SGD)
        step = lab.simulate(job, DASGD)
        efficiencies["S-SGD"].append((workers, 100 * alone / synchronous_step.step_time))
        efficiencies["DaSGD"].append((workers, 100 * alone / step.step_time))
        times = (synchronous_step.step_time, step.step_time, step.exposed_communication)
        rows.append([str(workers), *(f"{1e3 * seconds:.1f}" for seconds in times)])
    hidden = 100 * step.hidden_communication / (step.hidden_communication + step.exposed_communication)

    job = _job(lab.pick(short=2, default=WORKERS), LOCAL_BATCH)
    outcome = run_recipe(lab, RECIPE)
    outcome.set_target_below("DaSGD", "S-SGD")
    outcome.time_steps(lab, job)
    workers_axis = ChartAxis(title="GPUs", log=True, ticks=WORKER_COUNTS)
    return Findings(
        basis="predicted",
        headline=amount(f"scaling efficiency on {workers} GPUs", efficiencies["DaSGD"][-1][1], "%", "linear"),
        baseline=amount("DDP without overlap", efficiencies["S-SGD"][-1][1], "%"),
        others=[
            amount(f"hidden communication on {workers} GPUs", hidden, "%", "all"),
            outcome.quality("DaSGD", "S-SGD"),
        ],
        tables=[
            ResultTable("Step time", ["GPUs", "S-SGD [ms]", "DaSGD [ms]", "of which exposed [ms]"], rows),
            *outcome.tables(),
        ],
        plots=[
            LinePlot("Weak scaling of ResNet-50", workers_axis, ChartAxis(title="efficiency [%]"), efficiencies),
            outcome.plot(),
        ],
    )


def _job(workers: int, local_batch: int) -> FullSizeJob:
    return FullSizeJob(workload="resnet50", cluster=CLUSTER, workers=workers, batch=workers * local_batch)
