"""The behavior of the trainer that only a GPU brings out."""

import sys

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.checkpoint.files import latest_checkpoint, read_checkpoint_metadata
from geartrain.common.errors import GeartrainError, NonFiniteLossError, TaskError
from geartrain.core.trace.rank_log import RankLog
from geartrain.papers.dl_systems_survey.multi_model_offload.trainer import MultiModelOffloadTrainer
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.rank import RankLayout, open_rank
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from geartrain.trainer.loop.trainer import Trainer
from tests.fake_cuda.processes import launch_with_fake_gpus

pytestmark = [pytest.mark.multi, pytest.mark.usefixtures("workdir")]

BATCH = 8


def cross_entropy(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def train(loss=cross_entropy, nan_sample=None, **options):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(64, 4, generator=generator)
    labels = torch.randint(3, (64,), generator=generator)
    if nan_sample is not None:
        inputs[nan_sample] = torch.nan
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 3)),
        train_data=TensorDataset(inputs, labels),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9),
        shuffle=False,
    )
    return gt.train(task, batch=BATCH, **options)


@pytest.mark.extended
def test_losses_that_are_read_late_reach_the_result_the_callbacks_and_a_resumed_run():
    def work():
        logged = []

        class Watcher(gt.Callback):
            def on_log(self, metrics):
                logged.append(metrics.loss)

        on_cpu = train(steps=8, device="cpu")
        train(steps=4, strategy="fsdp", out="run")
        resumed = train(steps=8, strategy="fsdp", out="run", resume=True)
        train(steps=8, callbacks=[Watcher()], log_every=3)
        return list(on_cpu.quality.losses.values()), list(resumed.quality.losses.values()), logged

    on_cpu, resumed, logged = launch_with_fake_gpus(work)[0]
    assert resumed == pytest.approx(on_cpu, rel=1e-5)
    assert logged == pytest.approx([on_cpu[step - 1] for step in (1, 3, 6, 8)], rel=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize(("strategy", "bad_step"), [("ddp", 2), ("fsdp", 3)])
def test_loss_that_is_not_finite_is_reported_for_its_step_and_never_saved(workdir, strategy, bad_step):
    def work():
        last_sample = BATCH * (bad_step + 1) - 1
        with pytest.raises(NonFiniteLossError) as caught:
            train(nan_sample=last_sample, steps=8, strategy=strategy, out="run", checkpoint_every=2)
        return caught.value.rank, caught.value.step

    assert launch_with_fake_gpus(work)[1] == (1, bad_step)
    assert read_checkpoint_metadata(latest_checkpoint(workdir / "run" / "checkpoints")).step == 2


@pytest.mark.extended
def test_task_is_checked_before_training_even_if_it_needs_a_gpu():
    def needs_gpu(model, batch):
        assert batch[0].is_cuda
        return cross_entropy(model, batch)

    def work():
        assert train(needs_gpu, steps=1).steps == 1
        with pytest.raises(GeartrainError, match="detach") as caught:
            train(lambda model, batch: needs_gpu(model, batch).detach(), steps=1)
        return caught.type

    assert launch_with_fake_gpus(work)[0] is TaskError


@pytest.mark.extended
@pytest.mark.preflight
def test_sharded_training_passes_its_preflight_check():
    assert launch_with_fake_gpus(lambda: train(steps=2, strategy="fsdp").steps)[0] == 2


def run_workers(main, ranks):
    """Return each rank's `main(ctx)`, with the context that the real engine gives a worker."""
    layout = RankLayout(roles=("worker",) * ranks, nodes=(0,) * ranks, devices=tuple(range(ranks)), seed=0)

    def run_rank():
        store, rank, _ = next(torch.distributed.rendezvous("env://"))
        recorder = RankLogRecorder(RankLog(rank, "worker"))
        with open_rank(layout, rank, store.clone, recorder, exit_with_error=sys.exit) as ctx:
            result = main(ctx)
            ctx.everyone.barrier().wait()
        return result

    return launch_with_fake_gpus(run_rank, ranks)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
def test_cpu_offload_gives_the_same_weights(ranks):
    def take_steps(ctx, strategy, expected_device):
        task = get_task("digits")
        worker = parse(strategy).bind(ctx, task)
        batches = task.batches(ctx.rank, ctx.num_workers, 16, 0)
        losses = [float(worker.step(batches).loss) for _ in range(2)]
        assert worker.state_dict()["model"]["head.weight"].device.type == expected_device
        worker.gather_full_model()
        weights = [parameter.tolist() for parameter in worker.model.parameters()]
        worker.close()
        return losses, weights

    def work(ctx):
        offloading = "parallel:dp_shard=0,cpu_offload=true,activation_checkpoint=full,activation_offload=true"
        return take_steps(ctx, "fsdp", "cuda"), take_steps(ctx, offloading, "cpu")

    on_gpu, offloaded = run_workers(work, ranks)[0]
    assert offloaded == on_gpu


@pytest.mark.slow
def test_sharp_gives_the_losses_of_a_single_run(workdir):
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.BatchNorm1d(8), nn.Linear(8, 4), nn.Dropout()),
        train_data=list(torch.linspace(-1, 1, 96).view(24, 4)),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    trainer = Trainer(strategy=gt.Single(), task=task, steps=3, batch=4)
    sharp = MultiModelOffloadTrainer(trainers=[trainer], remaining_steps=[3], num_groups=2, folder=workdir)

    def work(ctx):
        assert sharp(ctx)[-1].result.worker_result.losses == trainer(ctx).losses

    run_workers(work, ranks=1)
