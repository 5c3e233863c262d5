"""Nodes that read their own data: what `auto` chooses, and the warning of local steps that were chosen by hand."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.auto import rule
from geartrain.auto.choice import choose
from geartrain.core.task.definition import with_train_data_as_shard
from geartrain.core.task.rng import fork_rng
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.auto.jobs import FAST, SLOW, UNEQUAL, job_of, mlp

pytestmark = pytest.mark.extended

GENERATOR = torch.Generator().manual_seed(0)
LABELS = torch.arange(4).repeat(1000)
INPUTS = 0.25 * torch.randn(4, 64, generator=GENERATOR)[LABELS] + torch.randn(len(LABELS), 64, generator=GENERATOR)
HELD_OUT = 400


def own_rows(rank, num_workers, is_iid):
    rows = torch.arange(HELD_OUT, len(LABELS))
    owners = rows // 4 if is_iid else rows
    return rows[owners % num_workers == rank]


class OwnStream(IterableDataset):
    def __init__(self, is_iid):
        self.is_iid = is_iid

    def __iter__(self):
        rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        while True:
            for row in own_rows(rank, size, self.is_iid).tolist():
                yield INPUTS[row], LABELS[row]


def stream_task(*, is_iid=False, local_data=False):
    return gt.Task(
        model=mlp,
        train_data=OwnStream(is_iid),
        local_data=local_data,
        eval_data=TensorDataset(INPUTS[:HELD_OUT], LABELS[:HELD_OUT]),
        loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.003),
    )


def train(strategy, *, is_iid=False, local_data=True, steps=128, **options):
    task = stream_task(is_iid=is_iid, local_data=local_data)
    options = {"engine": "simulated", "cluster": SLOW, "workers": 2, "batch": 32, "progress": False, **options}
    return gt.train(task, strategy=strategy, steps=steps, **options)


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters())


def test_one_machine_reads_all_shards_of_a_stream_unless_they_are_local(tmp_path):
    assert train("auto", steps=2).forecast.workers == 2

    # With these options, the unsharded stream would give other batches.
    train("auto", local_data=False, is_iid=True, steps=3, batch=6, out=tmp_path)
    result = train("auto", local_data=False, is_iid=True, steps=5, batch=6, workers=1, out=tmp_path, resume=True)
    assert result.chosen == "single"
    torch.testing.assert_close(weights(result.model), weights(train("ddp", is_iid=True, steps=5, batch=6).model))


def test_streams_that_differ_between_processes_keep_all_nodes_and_equal_shares():
    assert choose(job_of(UNEQUAL, stream_task(), keeps_all_nodes=True)).speeds is not None
    choice = choose(job_of(UNEQUAL, with_train_data_as_shard(stream_task())))
    assert (choice.speeds, choice.active_ranks) == (None, None)


def test_non_iid_streams_get_blocking_four_bits_and_the_loss_of_exact_training():
    result = train("auto", steps=64)
    chosen = parse(result.chosen)
    assert (chosen.codec, chosen.delay) == ("int4", 0)
    assert "Hint" not in result.choice and not result.warnings
    exact = train("ddp", steps=64)
    assert result.quality.metrics["loss"] == pytest.approx(exact.quality.metrics["loss"], rel=0.01)


@pytest.mark.parametrize("is_iid", [True, False])
def test_a_strategy_that_was_chosen_by_hand_only_warns(is_iid):
    result = train("diloco:period=8", is_iid=is_iid, steps=100)
    assert sum("drift" in warning for warning in result.warnings) == (not is_iid)


def run_loop(strategy, cluster, steps, *, is_iid, seconds):
    """Return the hooks and the weights of two workers."""

    def main(ctx):
        with fork_rng(0):
            model = mlp()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        batches = own_rows(ctx.rank, 2, is_iid).split(8)
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
            for step in job.steps(steps):
                ctx.clock.sleep(seconds)
                optimizer.zero_grad()
                scaler.scale(F.cross_entropy(model(INPUTS[batches[step]]), LABELS[batches[step]])).backward()
                scaler.step(optimizer)
                scaler.update()
        return job.step_hooks, weights(model)

    return SimulatedEngine().run(main, cluster, workers=2).results


def test_a_loop_that_loads_its_own_batches_does_not_look_ahead():
    (hooks, first), (_, second) = run_loop("auto", SLOW, 8, is_iid=False, seconds=0.001)
    assert hooks.chosen.effect == rule.BLOCKING.effect
    assert torch.equal(first, second)


def test_a_loop_with_its_own_strategy_logs_the_warning(caplog):
    run_loop("local_sgd:period=8", FAST, 100, is_iid=False, seconds=0.001)
    assert "drift" in caplog.text


def test_a_loop_on_a_fixed_cluster_keeps_its_choice_when_a_link_slows_down():
    event = {"at": "20 s", "link": "machine-1", "action": "bandwidth 100 kbit/s"}
    cluster = cpu_cluster(1, "50 Mbit/s", "1 ms", events=[event])
    (hooks, first), (_, second) = run_loop("auto", cluster, 40, is_iid=True, seconds=1.0)
    assert hooks.chosen.effect == "exact"
    assert torch.equal(first, second)
