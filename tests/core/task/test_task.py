"""Tests of training, seeding, evaluation and tracing with tasks made of ordinary parts."""

import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from geartrain.common.errors import StrategyError, TaskError
from geartrain.core.task.evaluation import evaluate_metrics
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from tests.core.task.parts import INPUTS, LABELS, compare, cross_entropy, make_task, network, sgd
from tests.core.task.test_loading import Augmented
from tests.plain_loop import lm_loss, padded_samples, train_plain
from tests.tiers import slow

DATA = TensorDataset(INPUTS, LABELS)
PADDED = TensorDataset(INPUTS, LABELS.masked_fill(torch.arange(40) % 8 > 2, -100))  # no labels on the second worker


def masked_mean(model, batch):
    mask = batch[1] != -100
    return (
        F.cross_entropy(model(batch[0]), batch[1].clamp(min=0), reduction="none") * mask
    ).sum() / mask.sum(), mask.sum()


def plain_losses(make_model, data, loss):
    """Return the last training loss of four plain steps, and then the loss on all data."""
    torch.manual_seed(0)
    model = make_model()
    losses = train_plain(model, list(DataLoader(data, batch_size=8))[:4], loss, sgd)
    output = loss(model.eval(), next(iter(DataLoader(data, batch_size=len(data)))))
    return losses[-1], (output[0] if isinstance(output, tuple) else output).item()


def assert_matches_plain_loop(model, data, loss, strategies, workers=2, **options):
    task = make_task(
        model=model, train_data=data, eval_data=data, eval_batch_size=3, loss=loss, shuffle=False, **options
    )
    comparison = compare(task, strategies=strategies, workers=workers)
    for result in comparison.results:
        assert (result.final_loss, result.quality.metric) == pytest.approx(plain_losses(model, data, loss), rel=1e-4), (
            result.setup.description
        )
    return comparison


@pytest.mark.extended
def test_counted_loss_matches_plain_loop_when_a_worker_has_no_items():
    assert_matches_plain_loop(network, PADDED, masked_mean, ["ddp", "ddp:num_microbatches=2", "fsdp", "pipeline"])


@pytest.mark.extended
def test_sync_batch_norm_matches_plain_loop_with_uneven_shards():
    strategies = ["ddp", "fsdp", "parameter_server"]
    assert_matches_plain_loop(
        lambda: network(nn.BatchNorm1d(8)), DATA, cross_entropy, strategies, 3, sync_batch_norm=True
    )
    with pytest.raises(StrategyError, match="sync_batch_norm"):
        compare(make_task(sync_batch_norm=True), strategies="local_sgd")


def normalized_block():
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Tanh())


class CheckpointedBlock(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        self.block, self.reentrant = normalized_block(), reentrant

    def forward(self, inputs):
        return checkpoint(self.block, inputs, use_reentrant=self.reentrant) if self.training else self.block(inputs)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_block", "strategies"),
    [
        (normalized_block, ["fsdp:activation_checkpoint=full", "fsdp:activation_checkpoint=selective"]),
        (lambda: CheckpointedBlock(reentrant=False), ["ddp", "fsdp"]),
        (lambda: CheckpointedBlock(reentrant=True), ["ddp", "fsdp"]),
    ],
)
def test_sync_batch_norm_with_activation_checkpointing_matches_plain_loop(make_block, strategies):
    assert_matches_plain_loop(lambda: network(make_block()), DATA, cross_entropy, strategies, sync_batch_norm=True)


@pytest.mark.filterwarnings("ignore:.*no compute rate for bf16")  # the cluster has V100s
def test_autocast_matches_plain_loop():
    expected, _ = plain_losses(network, DATA, torch.autocast("cpu", torch.bfloat16)(cross_entropy))
    result = compare(make_task(autocast=torch.bfloat16, shuffle=False), workers=1).results[0]
    assert result.final_loss == pytest.approx(expected, rel=1e-6) != plain_losses(network, DATA, cross_entropy)[0]
    assert result.timing.analytical_step_time


# Mixtral has Llama's attention and mask.
@pytest.mark.extended
@pytest.mark.parametrize("architecture", [slow("llama"), "mixtral"])
def test_transformers_model_with_a_mask_trains_and_is_predicted(architecture):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 4, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(architecture, vocab_size=32, num_hidden_layers=2, **sizes)
    comparison = assert_matches_plain_loop(
        lambda: transformers.AutoModelForCausalLM.from_config(config), padded_samples(32, 8, 32), lm_loss, "ddp,fsdp"
    )
    assert all(result.timing.analytical_step_time for result in comparison.results)


def test_value_dependent_model_is_traced_on_a_real_batch():
    task = make_task(loss=lambda model, batch: cross_entropy(model, batch) if batch[1][0].item() >= 0 else None)
    real, meta = ({layer.name: layer.forward_flop for layer in task_workload(t).layers} for t in (task, make_task()))
    assert real["0"] == meta["0"] > 0


def test_untraceable_model_trains_without_a_prediction():
    def loss(model, batch):  # the number of layers depends on the batch size
        return F.cross_entropy(torch.cat([model(row[None]) for row in batch[0]]), batch[1])

    comparison = assert_matches_plain_loop(network, DATA, loss, "ddp,fsdp")
    assert comparison.results[0].timing.analytical_step_time is None and "No prediction" in comparison.details()
    with pytest.raises(TaskError, match="cannot be traced"):
        gt.Run(task=make_task(loss=loss), workers=2).predict()


def test_workers_steps_and_seeds_draw_different_numbers():
    def draws(seed):
        def loss(model, batch):
            if len(batch[0]) == 5:
                numbers.extend([torch.rand(()).item(), random.random(), np.random.rand()])
            return cross_entropy(model, batch)

        numbers = []
        compare(make_task(loss=loss), batch=10, steps=2, seeds=[seed])
        return numbers

    first = draws(0)
    assert first == draws(0) and len({*first, *draws(1)}) == 24


@pytest.mark.parametrize(("strategy", "streams"), [("fsdp", 4), ("tensor_parallel:tp=2", 2)])
def test_ranks_share_a_random_stream_only_where_they_repeat_work(strategy, streams):
    assert len({parse(strategy).data_shard(rank, 4)[0] for rank in range(4)}) == streams


def test_evaluation_does_not_change_training():
    def careless_metrics(model, batch):
        return {"noise": model.train()(batch[0]).mean() + model.eval()(batch[0]).mean()}

    task = make_task(model=lambda: network(nn.BatchNorm1d(8), nn.Dropout()), eval_data=DATA, metrics=careless_metrics)
    never, often = (compare(task, evaluate_every=every).results[0] for every in (0, 1))
    assert (never.final_loss, never.quality.metrics) == (often.final_loss, often.quality.metrics)
    model = task.build_model(0)
    model[1].eval()
    assert list(evaluate_metrics(task, model)) == ["noise", "loss"]
    assert model[2].training and not model[1].training


@pytest.mark.extended
@pytest.mark.multi
def test_real_processes_match_simulation_with_lambdas_dropout_and_loader_workers():
    class Noise(nn.Module):
        def forward(self, hidden):
            return F.dropout(hidden) * random.random() + np.random.rand()

    task = make_task(
        model=lambda: network(Noise()),
        train_data=Augmented(),
        collate_fn=lambda samples: {"x": torch.tensor(samples).outer(torch.ones(4))},
        loss=lambda model, batch: model(batch.pop("x")).square().mean(),
        loader_workers=1,
    )
    real = compare(task, engine="real", cluster="local").results[0]
    assert real.final_loss == pytest.approx(compare(task).results[0].final_loss, rel=1e-5)


@pytest.mark.extended
@pytest.mark.multi
def test_task_object_and_function_load_from_a_file(workdir):
    (workdir / "mine.py").write_text(
        "import torch\nfrom tests.core.task.parts import make_task\n"
        "def loss(model, batch):\n    return model(batch).square().mean()\n"
        "def build():\n    return make_task(loss=loss, train_data=torch.rand(8, 4))\n"
        "task = build()\n"
    )
    assert get_task("mine.py:task").name == "mine"
    real = compare("mine.py:build", engine="real", cluster="local", workers=1).results[0]
    assert real.final_loss == pytest.approx(compare("mine.py:task", workers=1).results[0].final_loss)


OTHER_MODEL = network()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model": OTHER_MODEL}, "model is an instance of Sequential; give a function"),
        ({"model": lambda: nn.Sequential(OTHER_MODEL)}, "model returned the same Linear"),
        ({"model": lambda: None}, "model returned a NoneType"),
        ({"model": lambda: nn.LazyLinear(2)}, "lazy modules"),
        ({"train_data": DataLoader(DATA)}, "train_data is a DataLoader"),
        ({"train_data": iter(DATA)}, "only once"),
        ({"train_data": [torch.ones(size) for size in range(8)]}, "collate_fn failed"),
        ({"loss": nn.CrossEntropyLoss()}, r"loss is .* \(model, batch\)"),
        ({"loss": lambda model, batch: model(batch[0])}, r"loss returned a tensor of shape \(2, 2\)"),
        ({"loss": lambda model, batch: (cross_entropy(model, batch), {})}, "item count"),
        ({"loss": lambda model, batch: cross_entropy(OTHER_MODEL, batch)}, "loss does not depend"),
        ({"optimizer": torch.optim.Adam}, "optimizer is the class Adam"),
        ({"optimizer": lambda model: sgd(OTHER_MODEL)}, "not parameters of the model"),
        ({"metrics": cross_entropy}, "without eval_data"),
        ({"metrics": cross_entropy, "eval_data": DATA}, "metrics returned"),
        ({"max_grad_norm": float("nan")}, "max_grad_norm is nan"),
        ({"split_points": ["nowhere"]}, "split_points"),
    ],
)
def test_invalid_part_raises_before_training(changes, message):
    with pytest.raises(TaskError, match=message):
        compare(make_task(**changes))
