"""Tests of `cached_gear` against plain PyTorch loops."""

from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.common.errors import (
    ConfigurationError,
    GeartrainError,
    NonFiniteLossError,
    StrategyError,
    TaskError,
    UnknownNameError,
)
from geartrain.core.task.evaluation import evaluate_metrics
from geartrain.tasks.registry import get_task
from tests.item_tasks import ID_STRIDE, ClickModel, ItemTower, click_data, click_loss, tiny_item_task

STEPS = 10
BATCH = 6
UNCACHED = "cached_gear:ttl=1,accumulate=1"
SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g"}


def make_task(**changes):
    return tiny_item_task(**{"model": lambda: ClickModel().double(), "eval_data": None, "shuffle": False} | changes)


def train(task, strategy, workers, **options):
    return gt.train(task, strategy=strategy, workers=workers, **{"batch": BATCH, "steps": STEPS} | SIMULATED | options)


def batches():
    return list(DataLoader(click_data(), BATCH))[:STEPS]


def assert_same_weights(model, expected, tolerance=1e-10):
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=tolerance)


def plain_loop(task, loss=click_loss):
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    scheduler = task.build_scheduler(optimizer)
    for batch in batches():
        optimizer.zero_grad()
        loss(model, batch).backward()
        if task.max_grad_norm:
            nn.utils.clip_grad_norm_(model.parameters(), task.max_grad_norm)
        optimizer.step()
        if scheduler:
            scheduler.step()
    return model


def shown_item_loss(model, batch):
    _, shown, clicks = batch
    return (model.head(model.items(shown).repeat(1, 2))[:, 0] - clicks).square().mean()


def cached_loop(task, ttl, accumulate):
    """Follow the pseudo-code item by item, for `shown_item_loss`. Return the model and the two counts of items."""
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    cache = {}
    encoded_in = {}
    uses = Counter()
    forwards = 0
    backwards = 0
    for step, (_, shown, clicks) in enumerate(batches()):
        optimizer.zero_grad()
        uses.update(shown.tolist())
        graphs = {}
        for item in set(shown.tolist()):
            is_due = uses[item] >= accumulate
            if is_due or item not in cache or step - encoded_in[item] >= ttl:
                encoding = model.items(torch.tensor(item))
                cache.setdefault(item, torch.zeros(4, dtype=torch.float64, requires_grad=True)).data = encoding.detach()
                encoded_in[item] = step
                forwards += 1
                if is_due:
                    graphs[item] = encoding
        encodings = torch.stack([cache[item] for item in shown.tolist()])
        (model.head(encodings.repeat(1, 2))[:, 0] - clicks).square().mean().backward()  # adds to each item's `grad`
        for item, encoding in graphs.items():
            encoding.backward(cache[item].grad)
            cache[item].grad = None
            uses[item] = 0
            backwards += 1
        optimizer.step()
    return model, forwards, backwards


@pytest.mark.parametrize(("options", "workers"), [("", 1), ("", 2), (",encoder_workers=3", 5)])
def test_without_caching_or_accumulation_equals_plain_loop(options, workers):
    task = make_task(
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.01),
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        max_grad_norm=0.1,
    )
    result = train(task, UNCACHED + options, workers, evaluate_every=3)
    assert_same_weights(result.model, plain_loop(task))


@pytest.mark.parametrize(("accumulate", "shares"), [("1000", ["100%"]), ("1", []), ("none", [])])
def test_reports_gradients_that_never_reached_the_encoder(accumulate, shares):
    result = train(make_task(), f"cached_gear:accumulate={accumulate}", 2, steps=2)
    assert [note.split()[0] for note in result.notes if "encoder" in note] == shares


def test_head_workers_may_differ_in_their_calls_and_item_counts():
    def counted_loss(model, batch):
        history, shown, _ = batch
        scores = [model.head(model.items(item).repeat(2)) for item in shown if item < 8 * ID_STRIDE]
        scores.append(model.head(model.items(history[:, 0]).relu_().repeat(1, 2))[:, 0])
        return torch.cat(scores).square().mean(), len(torch.cat(scores))

    task = make_task(loss=counted_loss)
    result = train(task, UNCACHED + ",encoder_workers=1", 4)
    assert_same_weights(result.model, plain_loop(task, lambda *arguments: counted_loss(*arguments)[0]), 1e-7)


@pytest.mark.parametrize(("ttl", "accumulate", "workers"), [(3, 2, 1), (2, 3, 4), (50, 1, 4), (1, 4, 4)])
def test_cache_and_accumulation_match_a_loop_over_items(ttl, accumulate, workers):
    task = make_task(loss=shown_item_loss)
    strategy = gt.CachedGear(ttl=ttl, accumulate=accumulate, encoder_workers=2 if workers > 1 else None)
    result = train(task, strategy, workers)
    model, forwards, backwards = cached_loop(task, ttl, accumulate)
    assert_same_weights(result.model, model)
    assert sum(result.quality.strategy_metrics["items_encoded"].values()) == forwards
    assert sum(result.quality.strategy_metrics["items_backpropagated"].values()) == backwards


def frozen_model():
    model = ClickModel().double()
    model.items.requires_grad_(False)
    return model


@pytest.mark.parametrize(
    ("strategy", "changes"), [("cached_gear:accumulate=none", {}), (UNCACHED, {"model": frozen_model})]
)
def test_frozen_encoder_encodes_each_item_once(strategy, changes):
    result = train(make_task(**changes), strategy, 2)
    assert_same_weights(result.model, plain_loop(make_task(model=frozen_model)))
    items = torch.cat([torch.cat([history.flatten(), shown]) for history, shown, _ in batches()])
    assert sum(result.quality.strategy_metrics["items_encoded"].values()) == len(items.unique())


class TowerWithState(ItemTower):
    """Has 16 * 4 + 4 trained weights, a frozen layer, the items' features, and four numbers that training changes."""

    def __init__(self):
        super().__init__()
        self.layers[0].requires_grad_(False)
        self.register_buffer("last_mean", torch.zeros(4))

    def forward(self, ids):
        encodings = super().forward(ids)
        if self.training:
            self.last_mean = encodings.detach().flatten(0, -2).mean(0)
        return encodings


class StateReportingTask(gt.ItemEncoderTask):
    def evaluate(self, model):
        return {"sum": sum(tensor.sum().item() for tensor in model.state_dict().values())}


@pytest.mark.parametrize(("accumulate", "workers", "numbers"), [("1", 2, 68 + 4), ("1", 4, 68 + 4), ("none", 2, 0)])
def test_evaluation_counts_and_sends_only_what_training_changes(accumulate, workers, numbers):
    task = StateReportingTask(
        encoder="items",
        model=model_with(TowerWithState),
        train_data=click_data(),
        loss=click_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    strategy = f"cached_gear:accumulate={accumulate}"
    plain = train(task, strategy, workers, steps=3)
    evaluated = train(task, strategy, workers, steps=3, evaluate_every=2)
    assert evaluated.traffic.cumulative_bytes[1] == plain.traffic.cumulative_bytes[1]
    # One byte for each of the two buffers says whether it follows.
    assert evaluated.traffic.cumulative_bytes[2] - plain.traffic.cumulative_bytes[2] == 4 * numbers + 2
    assert evaluated.timing.loss_times[2] > plain.timing.loss_times[2]
    assert evaluated.quality.metrics == pytest.approx(task.evaluate(evaluated.model))


def test_frozen_encoder_has_no_dropout():
    result = train(make_task(model=lambda: model_with_dropout().double()), "cached_gear:accumulate=none", 2)
    assert_same_weights(result.model.head, plain_loop(make_task(model=frozen_model)).head)


def model_with_dropout():
    model = ClickModel()
    model.items.layers.insert(1, nn.Dropout(0.2))
    return model


@pytest.mark.extended
def test_resumes_exactly_with_cached_encodings_and_pending_gradients(tmp_path):
    task = make_task(
        model=model_with_dropout,
        optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.01),
        autocast=torch.bfloat16,
    )
    strategy = "cached_gear:ttl=3,accumulate=5,encoder_workers=2"
    train(task, strategy, 4, steps=4, out=tmp_path)
    resumed = train(task, strategy, 4, out=tmp_path, resume=True)
    assert resumed.resumed_from == 4
    assert_same_weights(resumed.model, train(task, strategy, 4).model, tolerance=0)


@pytest.mark.extended
def test_resumes_with_other_numbers_of_head_and_encoder_workers(tmp_path):
    def build_model():
        model = ClickModel().double()
        for layer in (model.items.layers[0], model.head[0]):  # checkpoints leave out what the task rebuilds
            layer.bias = nn.Parameter(torch.ones(layer.out_features, dtype=torch.float64), requires_grad=False)
        return model

    task = make_task(
        model=build_model,
        loss=shown_item_loss,
        optimizer=lambda model: torch.optim.Adam([{"params": part.parameters()} for part in model.children()], 0.01),
    )
    layouts = [(4, None), (2, None), (4, 1), (4, 2), (1, None), (3, None)]
    for steps, (workers, encoder_workers) in enumerate(layouts, start=5):
        strategy = gt.CachedGear(ttl=3, accumulate=3, encoder_workers=encoder_workers)
        result = train(task, strategy, workers, steps=steps, out=tmp_path, resume=steps > 5)
    assert result.resumed_from == STEPS - 1
    assert_same_weights(result.model, cached_loop(task, 3, 3)[0], 1e-8)
    with pytest.raises(ConfigurationError):
        train(task, "cached_gear:ttl=3,accumulate=4", 3, steps=STEPS + 1, out=tmp_path, resume=True)


@pytest.mark.multi
@pytest.mark.extended
def test_real_processes_train_and_resume_like_the_loop_over_items(tmp_path):
    task = make_task(loss=shown_item_loss)
    options = {"engine": "real", "cluster": "local", "device": "cpu", "out": tmp_path}
    train(task, "cached_gear:ttl=2,accumulate=3", 3, steps=4, **options)
    result = train(task, "cached_gear:ttl=2,accumulate=3", 2, resume=True, **options)
    assert_same_weights(result.model, cached_loop(task, 2, 3)[0])


def test_nonfinite_loss_ends_the_run():
    task = make_task(loss=lambda model, batch: click_loss(model, batch) / (batch[1][0] != batches()[3][1][0]))
    with pytest.raises(NonFiniteLossError):
        train(task, "cached_gear", 3)


class PoolingTower(ItemTower):
    def forward(self, ids):
        return super().forward(ids).mean(1)


class SequenceTower(ItemTower):
    def forward(self, ids):
        return super().forward(ids).cumsum(-2)


class SqueezingTower(ItemTower):
    def forward(self, ids):
        return super().forward(ids).squeeze()


class BatchNormTower(ItemTower):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4)

    def forward(self, ids):
        return self.norm(super().forward(ids.flatten())).view(*ids.shape, 4)


def model_with(tower):
    def build():
        model = ClickModel()
        model.items = tower()
        return model

    return build


def test_use_of_an_encoder_parameter_in_a_later_step_ends_the_run():
    def loss(model, batch):
        if torch.equal(batch[1], batches()[2][1]):
            return click_loss(model, batch) + model.items.layers[0].bias.sum()
        return click_loss(model, batch)

    with pytest.raises(GeartrainError, match=r"items\.layers\.0\.bias"):
        train(make_task(loss=loss), "cached_gear", 2)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"encoder": "item"}, UnknownNameError),
        ({"encoder": "items.layers"}, StrategyError),  # it takes features
        ({"model": model_with(PoolingTower), "loss": lambda model, batch: model.items(batch[0]).sum()}, StrategyError),
        ({"model": model_with(SequenceTower)}, StrategyError),
        ({"model": model_with(SqueezingTower)}, StrategyError),
        ({"model": model_with(BatchNormTower)}, StrategyError),
        ({"loss": lambda model, batch: model.head[0].weight.sum()}, StrategyError),
        ({"loss": lambda model, batch: click_loss(model, batch) + model.items.layers[0].bias.sum()}, StrategyError),
        ({"loss": lambda model, batch: checkpoint(click_loss, model, batch, use_reentrant=False)}, StrategyError),
        ({"autocast": torch.float16, "model": ClickModel}, StrategyError),
    ],
)
def test_unsuitable_task_is_rejected_before_workers_start(changes, error):
    with pytest.raises(error):
        gt.CachedGear().check_task(make_task(**changes), 2)


def test_invalid_arguments_raise():
    with pytest.raises(TaskError):
        make_task(encoder=ItemTower())
    with pytest.raises(TaskError):  # found by the trial run that every user's task gets
        train(make_task(loss=lambda model, batch: "loss"), "cached_gear", 2)
    with pytest.raises(StrategyError):
        gt.CachedGear(accumulate=None, ttl=3)
    with pytest.raises(StrategyError):
        gt.CachedGear(encoder_workers=2).roles(2)


@pytest.mark.slow
def test_recommendation_task_learns_with_less_encoder_work():
    task = get_task("packages-recommend")
    result = gt.train(task, strategy="cached_gear", workers=2, batch=4, steps=100, **SIMULATED)
    untrained = evaluate_metrics(task, task.build_model(0))
    assert result.quality.metrics["recall"] > untrained["recall"] + 0.05  # which is about that of popularity alone
    assert result.quality.metrics["recall_new"] > untrained["recall_new"] + 0.05
    assert result.quality.strategy_metrics["items_backpropagated"][100] < 50  # of about 170 distinct items
