"""Tests table-wise sharding against a plain PyTorch loop, and its predictions against training."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.tasks.models.dlrm import DLRM, DLRMSize

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")  # from torch.optim.Adagrad

SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g"}
SIZE = DLRMSize(bottom_mlp_sizes=(5, 4), rows_per_table=(13, 400, 90), top_mlp_sizes=(6, 1), lookups=5)
INDICES = torch.randint(13, (28, 3, 5), generator=torch.Generator().manual_seed(0))


class AwkwardBags(nn.Module):
    """Has ragged, weighted, padded, repeated, checkpointed and unused lookups, and a table as its last parameter."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(9, 1)
        self.ragged = nn.EmbeddingBag(13, 2, mode="sum", include_last_offset=True)
        self.padded = nn.EmbeddingBag(14, 3, padding_idx=3)
        self.unused = nn.EmbeddingBag(13, 1)
        self.repeated = nn.EmbeddingBag(15, 4, mode="max")

    def forward(self, dense, indices):
        mask = indices[:, 0] > 8
        offsets = nn.functional.pad(mask.sum(1).cumsum(0), (1, 0))
        self.unused(indices[:, 0])
        ragged = self.ragged(indices[:, 0][mask], offsets, per_sample_weights=dense[mask])
        repeated = self.repeated(indices[:, 1]) * self.repeated(indices[:, 2]).relu_()
        padded = checkpoint(lambda bags: self.padded(bags).sin(), indices[:, 1], use_reentrant=False)
        return self.head(torch.cat([ragged, repeated, padded], dim=1))


def click_loss(model, indices):
    return model(indices[:, 0].double() / 9, indices).sin().mean()


def make_task(model=None, optimizer=torch.optim.SGD, **options):
    return gt.Task(
        model=lambda: (model or partial(DLRM, SIZE))().double(),
        train_data=list(INDICES),
        loss=click_loss,
        optimizer=lambda model: optimizer(model.parameters(), lr=0.05),
        shuffle=False,
        **options,
    )


def assert_matches_plain_loop(result, task):
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    for batch in INDICES.split(7):
        optimizer.zero_grad()
        click_loss(model, batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), task.max_grad_norm or torch.inf)
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())


@pytest.mark.parametrize(
    "engine", [SIMULATED, pytest.param({}, marks=[pytest.mark.slow, pytest.mark.multi], id="real")]
)
def test_awkward_lookups_with_clipping_and_evaluation_match_a_plain_loop(engine):
    task = make_task(AwkwardBags, torch.optim.AdamW, max_grad_norm=0.1, eval_data=list(INDICES))
    assert_matches_plain_loop(
        gt.train(task, strategy="table_wise", workers=2, batch=7, steps=4, evaluate_every=2, **engine), task
    )


@pytest.mark.extended
def test_sparse_dlrm_resumes_with_other_owners_and_with_ddp(tmp_path):
    task = make_task(optimizer=torch.optim.Adagrad)
    runs = [("table_wise:sparse_gradients=true", 4)] * 2 + [("table_wise:sharder=lookup", 2), ("ddp", 2)]
    for steps, (strategy, workers) in enumerate(runs, 1):
        result = gt.train(
            task, strategy=strategy, workers=workers, batch=7, steps=steps, out=tmp_path, resume=True, **SIMULATED
        )
    assert_matches_plain_loop(result, task)


@pytest.mark.parametrize(
    ("options", "task", "message"),
    [
        ("owners=0+1", make_task(), "3 table"),
        ("owners=0+1+2", make_task(), "rank below 2"),
        ("sparse_gradients=true", make_task(optimizer=torch.optim.AdamW), "AdamW"),
        ("sparse_gradients=true", make_task(max_grad_norm=1.0), "max_grad_norm"),
    ],
)
def test_unsupported_runs_are_rejected_before_they_start(options, task, message):
    with pytest.raises(StrategyError, match=message):
        gt.train(task, strategy=f"table_wise:{options}", workers=2, batch=7, steps=1, **SIMULATED)


@pytest.mark.parametrize(
    "weights", [nn.Module.parameters, lambda model: (m.weight for m in model.modules() if hasattr(m, "padding_idx"))]
)
def test_penalty_on_table_weights_is_rejected(weights):
    class PenalizedDLRM(DLRM):
        def forward(self, *inputs):
            return super().forward(*inputs) + sum(parameter.norm() for parameter in weights(self))

    with pytest.raises(StrategyError, match="weight directly"):
        gt.train(
            make_task(partial(PenalizedDLRM, SIZE)), strategy="table_wise", workers=2, batch=7, steps=1, **SIMULATED
        )


def test_predicted_traffic_of_whole_tables_matches_training():
    setup = {"task": make_task(), "cluster": "ethernet-10g", "workers": 3, "batch": 12}
    for strategy in ("table_wise", "table_wise:owners=1+1+1"):
        (row,) = gt.compare(**setup, strategies=[strategy], steps=2, jobs=1).records()
        assert row["bytes_sent_per_rank"] == pytest.approx(gt.Run(**setup, strategy=strategy).predict().bytes_per_rank)


def test_tables_declared_sparse_are_predicted_as_sparse():
    def make_sparse_dlrm():
        model = DLRM(SIZE)
        for table in model.tables:
            table.sparse = True
        return model

    runs = [(make_sparse_dlrm, "table_wise"), (None, "table_wise:sparse_gradients=true"), (None, "table_wise")]
    declared, forced, dense = (
        gt.Run(task=make_task(model), strategy=strategy, cluster="dgx-a100", workers=3, batch=12)
        .predict()
        .memory[0]
        .total
        for model, strategy in runs
    )
    assert declared == pytest.approx(forced, abs=1000) and dense - forced == pytest.approx(
        8 * 4 * (400 - 12 * 5), rel=0.2
    )


@pytest.mark.extended
def test_simulated_dlrm_agrees_with_its_prediction():
    setup = {"workload": "dlrm:optimizer=sgd", "cluster": "dgx-a100", "workers": 3, "batch": 6144}
    for strategy in ("table_wise", "table_wise:sparse_gradients=true"):
        (row,) = gt.compare(**setup, strategies=[strategy], steps=3, jobs=1).records()
        assert row["step_time"] == pytest.approx(gt.Run(**setup, strategy=strategy).predict().step_time, rel=0.1)
    with pytest.raises(StrategyError, match="optimizer=sgd"):
        gt.Run(**setup | {"workload": "dlrm"}, strategy=strategy).predict()
