"""`auto` chooses the nodes and the layout together with the exchange."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from benchmarks.speed.auto_large import LLAMA_1B, LLAMA_8B, gpu_cluster
from geartrain.auto.choice import choose, parse_choice
from geartrain.common.errors import InsufficientMemoryError
from tests.auto.jobs import FAST, SLOW, UNEQUAL, deep_mlp, job_of, make_task, plain_loop, with_memory, with_server

BAD_FIRST_LINK = cpu_cluster(1, "1000 Gbit/s", "0 us", overrides={"links": [{"node": 0, "bandwidth": "1 Mbit/s"}]})


@pytest.mark.parametrize(
    ("cluster", "ranks"),
    [
        (FAST, None),
        (BAD_FIRST_LINK, (1, 2, 3)),
        (cpu_cluster(1, "1 Mbit/s", "1 ms", overrides={"nodes": [{"node": 2, "speed": 2}]}), (2,)),
        (cpu_cluster(2, "1 Mbit/s", "1 ms"), (0, 1)),
    ],
)
def test_nodes_that_do_not_help_are_left_out(cluster, ranks):
    choice = choose(job_of(cluster, workers=4, batch=512, exact=True))
    assert choice.active_ranks == ranks
    assert choice.forecast.speedup >= 1


@pytest.mark.parametrize("options", [{"partition": "sorted"}, {"local_data": True}])
def test_nodes_with_their_own_data_all_train(options):
    choice = choose(job_of(SLOW, make_task(**options), exact=True))
    assert choice.active_ranks is None
    assert (choice.forecast.single_machine, choice.forecast.speedup) == (None, None)


def test_an_elastic_job_splits_no_model_across_nodes():
    options = {
        "cluster": with_server(with_memory(FAST, "5 MiB")),
        "task": make_task(deep_mlp),
        "workers": 4,
        "batch": 16,
    }
    with pytest.raises(InsufficientMemoryError, match="torchrun"):
        choose(job_of(**options))


def test_a_coupled_loss_gets_no_microbatches():
    def contrastive(model, batch):
        outputs = model(batch[0])
        return F.cross_entropy(outputs @ outputs.T, torch.arange(len(outputs), device=outputs.device))

    task = gt.Task(
        model=lambda: nn.Linear(64, 4),
        train_data=TensorDataset(torch.eye(64)),
        loss=contrastive,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    assert not job_of(FAST, task).can_use_microbatches
    assert job_of(FAST).can_use_microbatches


@pytest.mark.extended
@pytest.mark.parametrize("bandwidth", ["10 Mbit/s", "1 Gbit/s", "100 Gbit/s"])
def test_auto_is_never_predicted_to_lose_to_one_worker(bandwidth):
    options = {"task": make_task(), "cluster": cpu_cluster(1, bandwidth, "50 us"), "batch": 256}
    (auto,) = gt.predict(**options, strategies="auto", workers=3, steps=300)
    (alone,) = gt.predict(**options, workers=1)
    forecast = auto.as_json()["forecast"]
    assert forecast["single_machine_step_time"] == alone.step_time
    assert auto.step_time * forecast["step_factor"] <= alone.step_time


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cluster", "model", "batch", "workers", "name"),
    [
        (SLOW, None, 256, 1, "single"),
        (BAD_FIRST_LINK, None, 256, 2, "ddp"),
        (with_memory(cpu_cluster(1, "100 Mbit/s", "0 us"), "5 MiB"), deep_mlp, 12, 3, None),
    ],
)
def test_the_choice_is_trained_and_resumed(cluster, model, batch, workers, name, tmp_path):
    task = make_task(model) if model else make_task()
    options = {"strategy": "auto", "engine": "simulated", "cluster": cluster, "workers": 3, "batch": batch}
    first = gt.train(task, **options, steps=3, out=tmp_path)
    chosen = parse_choice(first.chosen)
    assert chosen.splits_model if name is None else chosen.name == name
    assert json.loads((tmp_path / "run.json").read_text())["forecast"]["workers"] == workers
    assert first.timing.step_time == pytest.approx(first.forecast.step_time, rel=0.25)
    resumed = gt.train(task, **options, steps=4, out=tmp_path, resume=True)
    torch.testing.assert_close(resumed.model.state_dict(), plain_loop(task, batch, 4))


@pytest.mark.extended
def test_a_slow_worker_runs_fewer_microbatches():
    options = {"strategy": "ddp:num_microbatches=12", "cluster": UNEQUAL, "workers": 2, "batch": 16}
    task = make_task()
    result = gt.train(task, **options, batch_split="speed", engine="simulated", steps=3)
    torch.testing.assert_close(result.model.state_dict(), plain_loop(task, 16, 3))
    predicted = gt.Run(task=task, **options, batch_split="speed").predict()
    assert result.timing.step_time == pytest.approx(predicted.step_time, rel=0.2)


@pytest.mark.extended
def test_a_large_model_saves_memory_and_traffic():
    (auto,) = gt.predict(**LLAMA_1B, strategies="auto")
    assert auto.fits
    assert auto.choice.strategy.effect != "local"
    assert auto.step_time <= auto.choice.forecast.single_machine_step_time


@pytest.mark.extended
def test_auto_pipelines_a_model_that_fits_on_no_node():
    (by_hand,) = gt.predict(**LLAMA_8B, strategies="pipeline:num_microbatches=24,activation_checkpoint=full")
    (auto,) = gt.predict(**LLAMA_8B, strategies="auto")
    assert auto.choice.forecast.single_machine is None
    assert auto.step_time < 1.01 * by_hand.step_time
    assert not gt.predict(**LLAMA_8B, strategies="auto", framework="transformers")[0].bubble

    elastic = gpu_cluster({"rtx-3060": 3}, "1 Gbit/s", "1 ms", server="1 Gbit/s")
    run = gt.Run(workload=auto.spec.workload, cluster=elastic, workers=3, batch=24, strategy="auto")
    with pytest.raises(InsufficientMemoryError, match="torchrun"):
        run.predict()


@pytest.mark.slow
@pytest.mark.emu
@pytest.mark.parametrize(("script", "processes"), [("launched_nodes", 2), ("launched_method", 3)])
def test_torchrun_trains_what_auto_chooses(script, processes, tmp_path):
    # torchrun listens on all interfaces, so it gets a network of its own.
    command = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command += [sys.executable, "-m", "torch.distributed.run", "--master-addr", "127.0.0.1", "--master-port", "29500"]
    command += ["--nproc-per-node", str(processes), "-m", f"tests.auto.{script}", str(tmp_path)]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=300)
