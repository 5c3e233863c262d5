"""On devices with unequal memory, each pipeline stage is sized for its own device."""

import gc
from itertools import combinations, pairwise

import numpy as np
import pytest
import torch
from torch import nn

import geartrain as gt
from benchmarks.speed.auto_large import LLAMA_8B, gpu_cluster
from geartrain.auto.choice import parse_choice
from geartrain.checkpoint.files import list_checkpoints, read_checkpoint_metadata
from geartrain.simulator.cluster.files import local_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.runs.stage_memory import fit_stages
from geartrain.strategies.model_parallel.layout.stage_balance import balance_chunks
from tests.fake_cuda.processes import launch_with_fake_gpus

PIPELINE = "pipeline:num_microbatches=24,activation_checkpoint=full"


def llama_on(*memory_gib):
    cluster = gpu_cluster({"rtx-3060": 1}, "1 Gbit/s", "0.3 ms")
    (node,) = cluster.nodes
    nodes = []
    for size in memory_gib:
        device = node.device.model_copy(update={"memory": size * 2**30})
        nodes.append(node.model_copy(update={"name": f"pc{len(nodes)}", "device": device}))
    return {**LLAMA_8B, "workers": len(nodes), "cluster": cluster.model_copy(update={"nodes": tuple(nodes)})}


@pytest.mark.parametrize("seed", range(10))
def test_the_split_is_as_good_as_an_exhaustive_search(seed):
    rng = np.random.default_rng(seed)
    work, sizes = rng.random((2, 8))
    capacities = rng.uniform(0.5, 3, size=3)

    def score(bounds):
        chunks = [slice(start, stop) for start, stop in pairwise(bounds)]
        use = np.array([sizes[chunk].sum() for chunk in chunks]) / capacities
        return max(1, use.max()), max(work[chunk].sum() for chunk in chunks)

    prefix = np.cumsum([0, *sizes])
    lengths = balance_chunks(work, 3, (prefix - prefix[:, None]) / capacities[:, None, None])
    best = min(score([0, *cuts, 8]) for cuts in combinations(range(1, 8), 2))
    assert score(np.cumsum([0, *lengths])) == pytest.approx(best)


@pytest.mark.extended
@pytest.mark.parametrize("memory_gib", [(16, 8), (8, 16)])
def test_the_larger_device_takes_what_the_smaller_one_cannot_hold(memory_gib):
    (equal,) = gt.predict(**llama_on(16, 16), strategies=PIPELINE)
    assert equal.peak_memory.required > 8 * 2**30

    (unequal,) = gt.predict(**llama_on(*memory_gib), strategies=PIPELINE)
    assert unequal.verdict == "fits"
    weights = sum(rank.kinds["parameters"] for rank in unequal.memory)
    assert weights == pytest.approx(2 * 8.03e9, rel=0.02)


@pytest.mark.extended
def test_spare_memory_does_not_change_the_stages():
    (equal,) = gt.predict(**llama_on(16, 16), strategies=PIPELINE)
    (unequal,) = gt.predict(**llama_on(16, 48), strategies=PIPELINE)
    assert unequal.step_time == pytest.approx(equal.step_time)


@pytest.mark.extended
def test_auto_names_the_stages_that_it_has_predicted():
    job = llama_on(16, 8)
    (auto,) = gt.predict(**job, strategies="auto")
    strategy = parse_choice(str(auto.choice.strategy))
    assert strategy.split_points
    (again,) = gt.predict(**job, strategies=strategy)
    assert again.verdict == "fits"


class Embedder(nn.Sequential):
    """A frozen table that takes no time, and six layers."""

    def __init__(self, width):
        table = nn.Embedding(4 * width, width).requires_grad_(False)
        super().__init__(table, *(nn.Linear(width, width, bias=False) for _ in range(6)))


def embedder_task(width):
    return gt.Task(
        model=lambda: Embedder(width),
        train_data=list(torch.arange(8)),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )


@pytest.mark.extended
def test_a_real_run_takes_the_fastest_split_that_fits_also_on_equal_nodes():
    workload = task_workload(embedder_task(1000))
    placement = Placement(local_cluster(), 2)
    by_time = resolve_with_costs(gt.Pipeline(), workload, placement, 2)
    assert by_time.split_points == "4"
    # The table has 16 MB, and each layer 8 MB with its gradient.
    for megabytes, split_point in {(99, 99): "4", (41, 41): "3", (33, 99): "2", (99, 24): "5", (9, 9): "3"}.items():
        available = [size * 10**6 for size in megabytes]
        fitted = fit_stages(by_time, workload, placement, 2, DEFAULT_COMPUTE, available, "cpu")
        assert fitted.split_points == split_point, megabytes


@pytest.mark.extended
def test_tracing_leaves_no_copy_of_the_model_in_memory():
    task_workload(embedder_task(7))
    gc.collect()
    assert not [model for model in gc.get_objects() if type(model) is Embedder and model[0].embedding_dim == 7]


@pytest.mark.slow
@pytest.mark.multi
def test_a_gpu_that_another_program_fills_gets_the_smallest_stage(tmp_path):
    def work():
        torch.cuda.mem_get_info = lambda index: (2**20 if index == 1 else 2**34, 2**34)
        gt.train(embedder_task(8), strategy="pipeline", steps=1, batch=2, device="cuda", out=tmp_path / "run")

    launch_with_fake_gpus(work)
    (checkpoint,) = list_checkpoints(tmp_path / "run" / "checkpoints")
    assert "split_points=6" in read_checkpoint_metadata(checkpoint).run["strategy"]
