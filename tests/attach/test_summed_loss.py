"""A summed loss that is not declared is refused, and the usual ways to write a mean are not."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt
from geartrain.attach.summed_loss import has_summed_term
from geartrain.common.errors import GeartrainError
from tests.trainer.loops import run

LOSSES = [
    lambda x, weight: x.sum(),
    lambda x, weight: -x.mean(1).sum(0).double(),
    lambda x, weight: F.cross_entropy(x, x.argmax(1), reduction="sum") / 3 * torch.tensor(1024.0),
    lambda x, weight: F.binary_cross_entropy_with_logits(x, torch.ones_like(x), reduction="sum"),
    lambda x, weight: x.mean() - torch.tensor(2.0) * x.exp().sum(),
    lambda x, weight: x.sum(1).mean(),
    lambda x, weight: x.mean(0).sum(),
    lambda x, weight: x.sum() / len(x),
    lambda x, weight: x.sum() * (1 / len(x)),
    lambda x, weight: (x / len(x)).sum(),
    lambda x, weight: x.sum() / x.square().sum(),
    lambda x, weight: F.kl_div(x, torch.ones_like(x), reduction="batchmean"),
    lambda x, weight: F.cross_entropy(x, x.argmax(1), label_smoothing=0.6),
    lambda x, weight: F.cross_entropy(x, torch.ones_like(x)),
    lambda x, weight: F.mse_loss(x, torch.ones_like(x)) + weight.square().sum(),
]


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_sum_is_a_loss_that_changes_when_the_batch_is_repeated(loss, size):
    weight = torch.linspace(-1, 2, 70).view(10, 7).requires_grad_()
    outputs = torch.ones(size, 10) @ weight
    is_sum = not torch.isclose(loss(outputs, weight), loss(outputs.repeat(2, 1), weight))
    assert has_summed_term(loss(outputs, weight), size, 3, {(10, 7)}) == is_sum


def test_the_job_refuses_a_sum_until_the_reduction_is_declared():
    def train(reduction):
        model = nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with gt.attach(model, optimizer, strategy="ddp") as job:
            for _ in job.steps(1, batch_size=8, loss_reduction=reduction):
                model(torch.ones(len(job.share), 3)).sum().backward()
                optimizer.step()

    backward = torch.autograd.backward
    with pytest.raises(GeartrainError, match="loss_reduction"):
        run(lambda ctx: train(None))
    run(lambda ctx: train("mean"))
    assert torch.autograd.backward is backward
