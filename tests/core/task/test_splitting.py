"""Which losses depend on how a batch is divided."""

import pytest
import torch
import torch.distributed as dist

import geartrain as gt
from geartrain.core.task.loss_check import VARYING_COUNT
from geartrain.core.task.splitting import has_coupled_loss, may_communicate
from tests.trainer.shared_job import contrastive_loss, make_task, mean_loss, token_loss


def uncounted_token_loss(model, indices):
    return token_loss(model, indices)[0]


def noisy_loss(model, indices):
    return (model(indices) - torch.randn(len(indices), 4)).square().mean()


def logging_loss(model, indices):
    loss = mean_loss(model, indices)
    if dist.is_initialized() and dist.get_world_size() > 1:
        dist.all_reduce(loss.detach().clone())
    return loss


@pytest.mark.parametrize(
    "loss", [mean_loss, token_loss, uncounted_token_loss, noisy_loss, contrastive_loss, logging_loss]
)
def test_losses_are_classified(loss):
    task = make_task(loss)
    model = task.build_model(0)
    assert has_coupled_loss(task, model) == (loss is contrastive_loss)
    assert may_communicate(task, model) == (loss is logging_loss)


def test_a_loss_that_exists_only_in_training_mode_is_tested():
    task = make_task(lambda model, indices: contrastive_loss(model, indices) if model.training else None)
    assert has_coupled_loss(task, task.build_model(0))


def test_a_loss_that_cannot_be_tested_is_reported(caplog):
    task = make_task(lambda model, indices: mean_loss(model, indices.view(8, -1).flatten()))
    assert not has_coupled_loss(task, task.build_model(0))
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_a_summed_loss_needs_whole_batches():
    task = make_task(lambda model, indices: model(indices).square().sum() / 64)
    assert has_coupled_loss(task, task.build_model(0))


@pytest.mark.parametrize("loss", [mean_loss, token_loss, uncounted_token_loss])
def test_train_warns_of_tokens_that_are_not_counted(loss, caplog):
    gt.train(make_task(loss), strategy="ddp", workers=2, batch=12, steps=6, engine="simulated")
    assert (VARYING_COUNT in caplog.text) == (loss is uncounted_token_loss)


def test_declaration_replaces_the_test():
    task = make_task(contrastive_loss, coupled_loss=False)
    assert not has_coupled_loss(task, task.build_model(0))
