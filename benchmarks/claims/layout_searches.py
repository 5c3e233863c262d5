"""Predicted seconds per step of DT-FM, Galvatron, OSDP and PaRO, against the best uniform layout."""

from dataclasses import replace

import numpy as np

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.uniform_layouts import LayoutExperiment
from geartrain.perf.cluster import load_cluster, typical_cluster
from geartrain.strategies.model_parallel.layout_search.evaluator import EvaluatedLayout
from geartrain.strategies.model_parallel.search_space import LayoutSearchSpace

QUICK_MODEL = "gpt2:num_layers=2,hidden_size=128,num_heads=8,vocab_size=512,seq_len=32"


def format_seconds(layout: EvaluatedLayout | None) -> str:
    return f"{layout.seconds:.3g}" if layout else "does not fit"


def format_with_options(layout: EvaluatedLayout | None) -> str:
    if layout is None:
        return format_seconds(layout)
    return f"{format_seconds(layout)} (`{replace(layout.strategy, split_points=None, rank_order=None)}`)"


def dt_fm(quick: bool) -> Outputs:
    """GPT-3 XL in the paper's five scenarios."""
    model, ranks, batch = (QUICK_MODEL, 4, 8) if quick else ("gpt3-1.3b", 64, 1024)
    uniform_title = "best uniform layout, ranks sorted by site"
    yield Header("scenario", "`dt_fm`", "stages", "its mesh in 3 random orders, mean", uniform_title)
    for scenario in ("worldwide",) if quick else ("datacenter", "spot", "two-sites", "regional", "worldwide"):
        experiment = LayoutExperiment(model, load_cluster(f"dtfm-{scenario}"), ranks, batch)
        placed = experiment.search(gt.DTFM())
        evaluator = experiment.new_evaluator()
        orders = [np.random.default_rng(seed).permutation(ranks).tolist() for seed in range(3)]
        shuffled = np.mean([evaluator.evaluate(replace(placed.strategy, rank_order=order)).seconds for order in orders])
        uniform = experiment.best_uniform()
        yield (
            f"`dtfm-{scenario}`",
            format_seconds(placed),
            placed.strategy.pp,
            f"{shuffled:.3g}",
            format_seconds(uniform),
        )


def galvatron(quick: bool) -> Outputs:
    """A GPT of BERT-Huge's size on 8 PCIe GPUs."""
    size = "num_layers=32,hidden_size=1280,num_heads=16,vocab_size=30528,seq_len=512"
    model, ranks = (QUICK_MODEL, 2) if quick else (f"gpt2:{size},dtype=fp32,attention=explicit", 8)
    one_kind = LayoutSearchSpace(
        shardings=("zero3",),
        checkpoints=("none",),
        schedules=(),
        supports=lambda mesh: ranks in (mesh.dp_replicate, mesh.dp_shard, mesh.tp, mesh.pp),
    )
    yield Header("memory limit", "best single kind", "the paper's search space", "`galvatron`", "best uniform layout")
    for limit_gib in (4,) if quick else (4, 8, 16):
        experiment = LayoutExperiment(model, typical_cluster("rtx-3090", 8), ranks, 32, limit_gib)
        searches = (gt.Galvatron(extended=False, schedule="gpipe"), gt.Galvatron())
        layouts = [experiment.best_uniform(one_kind), *map(experiment.search, searches)]
        yield f"{limit_gib} GiB", *map(format_seconds, layouts), format_with_options(experiment.best_uniform())


def osdp(quick: bool) -> Outputs:
    """A deep and a wide GPT on 8 PCIe GPUs in float32."""
    setups = [(2, 128, 8, 8)] if quick else [(48, 1536, 24, 8), (48, 1536, 24, 16), (8, 7168, 56, 16)]
    yield Header("layers x width, limit", "FSDP", "`osdp`", "best data-parallel layout", "best uniform layout")
    for layers, width, heads, limit_gib in setups:
        model = f"gpt2:num_layers={layers},hidden_size={width},num_heads={heads},vocab_size=50304,seq_len=96,dtype=fp32"
        experiment = LayoutExperiment(model, typical_cluster("rtx-3090", 8), 2 if quick else 8, 32, limit_gib)
        layouts = [
            experiment.search(gt.PaRO(sharding="GGG")),  # FSDP with the largest micro-batches that fit
            experiment.search(gt.OSDP()),
            experiment.best_uniform(LayoutSearchSpace(supports=lambda mesh: not mesh.uses_model_parallelism)),
        ]
        uniform = format_with_options(experiment.best_uniform())
        yield f"{layers} x {width}, {limit_gib} GiB", *map(format_seconds, layouts), uniform


def paro(quick: bool) -> Outputs:
    """Llama 2 7B on 32 A100, with slow and fast networks."""
    model, ranks, batch = (QUICK_MODEL, 2, 2) if quick else ("llama2-7b:seq_len=2048", 32, 256)
    yield Header(
        "link per node, memory limit", "ZeRO-3", "with overlapped collectives", "`paro`", "best uniform layout"
    )
    for gigabits, limit_gib in ((100, 24),) if quick else ((100, 24), (100, None), (800, None)):
        cluster = typical_cluster("a100-80gb", 32, node_bandwidth=gigabits * 125e6)
        experiment = LayoutExperiment(model, cluster, ranks, batch, limit_gib)
        searches = [*(gt.PaRO(sharding="GGG", collectives=kind) for kind in ("flat", "overlapped")), gt.PaRO()]
        times = [format_seconds(experiment.search(search)) for search in searches]
        yield f"{gigabits} Gbit/s, {experiment.limit_gib} GiB", *times, format_with_options(experiment.best_uniform())
