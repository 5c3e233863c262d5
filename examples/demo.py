"""Find the fastest way to train a model on four nodes, lose one of them, try Gear, plan a job, and write one report.

`make demo` runs this in about a minute on two cores. It needs no GPU and downloads nothing. All training is real, and
the nodes and their clock are simulated.
"""

from __future__ import annotations

import textwrap
from pathlib import Path

import geartrain as gt
from geartrain.simulator.cluster import load_cluster

OUT = Path("runs/demo")
EXAMPLES = Path(__file__).parent
TASK = f"{EXAMPLES / 'my_task.py'}:task"
CLUSTER = load_cluster(EXAMPLES / "cluster.toml")
WIDTH = 80

SEARCH = "Find the fastest method for four nodes with links of 50 Mbit/s"
FAULT = "Train the winner while one of the nodes dies"
GEAR = "Train a recommender with cached_gear, our reading of Gear Training"
PLAN = "Plan fine-tuning Llama 3 8B on rented GPUs"


def find_method() -> gt.SearchResult:
    search = gt.search(task=TASK, cluster=CLUSTER, workers=4, target_loss=0.8, out=OUT / "search", overwrite=True)
    if search.comparison.interrupted:
        raise KeyboardInterrupt
    if search.winner is None:
        raise SystemExit(str(search))
    return search


def train_with_fault(search: gt.SearchResult) -> gt.RunResult:
    death = {"at": "50 ms", "node": "node-3", "action": "dies"}
    recovery = {"detect": "5 s"}  # as in an elastic job
    cluster = gt.Cluster.model_validate({**dict(CLUSTER), "events": [death], "recovery": recovery})
    options = search.train_options()
    return gt.train(TASK, **options, engine="simulated", cluster=cluster, out=OUT / "fault", overwrite=True)


def train_recommender() -> gt.RunResult:
    return gt.train(
        "packages-recommend",
        strategy="cached_gear",
        workers=2,
        batch=4,
        steps=40,
        engine="simulated",
        cluster="ethernet-10g",
        out=OUT / "gear",
        overwrite=True,
    )


def plan_fine_tuning() -> gt.PlanResult:
    return gt.plan(workload="llama3-8b:seq_len=2048", gpu="h100", workers=8, tokens="1B")


def summarize(search: gt.SearchResult, fault: gt.RunResult, gear: gt.RunResult) -> list[str]:
    encoded = gear.quality.strategy_metrics["items_encoded"]
    return [
        search.headline(),
        f"With {len(fault.nodes.lost_workers)} of {fault.setup.workers} nodes lost, "
        f"the others reach a loss of {fault.quality.metric:.2f}.",
        f"cached_gear encodes {encoded[1]:.0f} items in its first step, and {encoded[gear.steps]:.0f} in its last, "
        "when it finds the others in its cache. That costs some quality.",
    ]


def print_heading(heading: str) -> None:
    print(f"{heading}\n{'=' * WIDTH}", flush=True)


def main() -> None:
    print_heading(f"1. {SEARCH}")
    search = find_method()
    print(search, end="\n\n")

    print_heading(f"2. {FAULT}")
    fault = train_with_fault(search)
    print(fault, end="\n\n")

    print_heading(f"3. {GEAR}")
    gear = train_recommender()
    print(gear, end="\n\n")

    print_heading(f"4. {PLAN}")
    plan = plan_fine_tuning()
    print(plan, end="\n\n")

    results = {SEARCH: search, FAULT: fault, GEAR: gear, PLAN: plan}
    report = gt.combine_reports(results, OUT / "report.html", title="Choose, train and plan", overwrite=True)
    print_heading("The answer")
    for sentence in summarize(search, fault, gear):
        print(textwrap.fill(sentence, WIDTH, initial_indent="- ", subsequent_indent="  "))
    print(f"\nOpen the report in a browser: {report}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit(130) from None
