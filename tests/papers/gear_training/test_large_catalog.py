"""Tests that the work and the memory of `cached_gear` stay bounded in a large catalog."""

import random
from collections import Counter

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from geartrain.core.task.evaluation import evaluate_metrics
from geartrain.papers.gear_training.cached_gear import tables
from geartrain.papers.gear_training.cached_gear.cache import ItemCache
from geartrain.papers.gear_training.item_encoder import DEFAULT_CHUNK_SIZE

NUM_ITEMS = 30
BATCH = 4
STEPS = 6
UNCACHED = "cached_gear:ttl=1,accumulate=1"


def features_of(ids):
    return (torch.as_tensor(ids).unsqueeze(-1) * torch.arange(1.0, 4.0, dtype=torch.float64)).sin()


def history_loss(model, batch):
    history, shown = batch
    is_real = (history > 0).unsqueeze(2)
    readers = model["reader"]((model["encoder"](history) * is_real).sum(1))
    return ((readers * model["encoder"](shown)).sum(1) - 1).square().mean()


def softmax_loss(model, batch, num_items=NUM_ITEMS):
    history, shown = batch
    readers = model["reader"](model["encoder"](history).mean(1))
    return F.cross_entropy(readers @ model["encoder"](torch.arange(num_items)).T, shown)


def histories(padding=0):
    ids = torch.randint(1, NUM_ITEMS, (BATCH * STEPS, 3), generator=torch.Generator().manual_seed(0))
    return TensorDataset(F.pad(ids[:, 1:], (0, padding)), ids[:, 0])


def item_encoder(load=features_of, **options):
    return gt.ItemEncoder(nn.Sequential(nn.Linear(3, 4), nn.Tanh()), load, **options)


def make_task(build_encoder=item_encoder, **changes):
    arguments = {
        "encoder": "encoder",
        "model": lambda: nn.ModuleDict({"encoder": build_encoder(), "reader": nn.Linear(4, 4)}).double(),
        "train_data": histories(),
        "loss": history_loss,
        "optimizer": lambda model: torch.optim.Adam(model.parameters(), lr=0.01),
        "shuffle": False,
    }
    return gt.ItemEncoderTask(**arguments | changes)


def train(task, strategy, workers=2, **options):
    defaults = {"batch": BATCH, "steps": STEPS, "engine": "simulated", "cluster": "ethernet-10g"}
    return gt.train(task, strategy=strategy, workers=workers, **defaults | options)


@pytest.mark.parametrize("workers", [1, 3])
def test_softmax_over_the_catalog_in_chunks_equals_a_plain_loop(workers):
    task = make_task(lambda: item_encoder(chunk_size=7), loss=softmax_loss)
    model = make_task().build_model(0)
    optimizer = task.build_optimizer(model)
    for batch in DataLoader(histories(), BATCH):
        optimizer.zero_grad()
        softmax_loss(model, batch).backward()
        optimizer.step()
    torch.testing.assert_close(train(task, UNCACHED, workers).model.state_dict(), model.state_dict())


def test_recomputed_chunks_repeat_their_random_numbers():
    def augment(ids):
        noise = [[random.random(), np.random.random(), torch.rand(()).item()] for _ in ids]
        return features_of(ids) + torch.tensor(noise)

    whole = train(make_task(lambda: item_encoder(augment)), UNCACHED)
    chunked = train(make_task(lambda: item_encoder(augment, chunk_size=3)), UNCACHED)
    torch.testing.assert_close(chunked.model.state_dict(), whole.model.state_dict())


@pytest.mark.extended
def test_own_encoder_gets_one_chunk_and_keeps_one_graph_at_a_time():
    sizes = []

    class OwnEncoder(nn.Linear):
        pending = 0

        def forward(self, ids):
            output = super().forward(features_of(ids))
            sizes.append(ids.numel())
            if output.requires_grad:
                self.pending += ids.numel()
                sizes.append(self.pending)
                output.register_hook(lambda _: setattr(self, "pending", self.pending - ids.numel()))
            return output

    task = make_task(
        lambda: OwnEncoder(3, 4), loss=lambda model, batch: softmax_loss(model, batch, 3000), eval_data=histories()
    )
    result = train(task, "cached_gear:accumulate=2", steps=2)
    assert result.quality.strategy_metrics["items_backpropagated"][2] > 2900
    assert max(sizes) <= DEFAULT_CHUNK_SIZE + 2 * BATCH  # the dry run keeps the graph of the histories too


@pytest.mark.parametrize(("options", "workers"), [("", 2), (",encoder_workers=1", 3)])
def test_masked_padding_changes_neither_the_training_nor_the_notes(options, workers):
    strategy = f"cached_gear:accumulate=5{options}"
    plain = train(make_task(), strategy, workers)
    padded = train(make_task(train_data=histories(padding=20)), strategy, workers)
    torch.testing.assert_close(padded.model.state_dict(), plain.model.state_dict())
    assert padded.notes == plain.notes
    assert any("never reached" in note for note in padded.notes)
    counts = padded.quality.strategy_metrics
    expected = plain.quality.strategy_metrics
    assert counts["items_backpropagated"] == expected["items_backpropagated"]
    assert sum(counts["items_encoded"].values()) == sum(expected["items_encoded"].values()) + 1


def test_item_whose_id_also_pads_is_backpropagated_after_its_real_uses():
    cache = ItemCache(ttl=50, accumulate=2)
    item = np.array([7])
    due = []
    for real_uses in (0, 1, 0, 1):
        cache.plan_lookup(item.repeat(5))
        cache.discount_lookups(item, np.array([5 - real_uses]))
        due += cache.is_due(item).tolist()
        cache.end_step()
    assert due == [False, False, False, True]


@pytest.mark.parametrize(("accumulate", "encodings_per_item"), [("2", 2), ("none", 1)])
def test_evaluation_encodes_each_item_once_with_the_current_weights(accumulate, encodings_per_item):
    encoded = Counter()
    unseen = torch.arange(100, 110)

    def load(ids):
        encoded.update(ids)
        return features_of(ids)

    def metrics(model, batch):
        return {"sum": model["encoder"](unseen).sum()}

    task = make_task(lambda: item_encoder(load), eval_data=histories(), eval_batch_size=2, metrics=metrics)
    result = train(task, f"cached_gear:accumulate={accumulate}", evaluate_every=4)
    assert encoded[100] == encodings_per_item + 1  # and once in the dry run
    assert result.quality.metrics == pytest.approx(evaluate_metrics(task, result.model))


@pytest.mark.parametrize("seed", range(3))
def test_table_behaves_like_a_dict(seed, monkeypatch):
    monkeypatch.setattr(tables, "_ROWS_PER_BLOCK", 8)
    monkeypatch.setattr(tables, "_MAX_RECENT_IDS", 5)
    generator = np.random.default_rng(seed)
    catalog = generator.integers(-(2**62), 2**62, 60)
    table = tables.EncodingTable()
    expected = {}
    for step in range(40):
        if step % 7 == 6:
            is_kept = generator.random(len(expected)) < generator.choice([0, 0.5, 0.9])
            expected = {item: expected[item] for item in table.ids()[is_kept]}
            table.keep(is_kept)
        ids = generator.choice(catalog, generator.integers(1, 12), replace=False)
        values = torch.from_numpy(generator.random((len(ids), 2)))
        table.write(ids, values)
        expected.update(zip(ids, values, strict=True))
        assert table.contains(catalog).tolist() == [item in expected for item in catalog]
        assert torch.equal(table.read(np.array(list(expected))), torch.stack(list(expected.values())))


@pytest.mark.parametrize(("ttl", "accumulate", "limit"), [(100, 8, 2.2), (2, 8, 1.3), (50, None, 1.1)])
def test_tables_hold_little_more_than_the_gradients_and_the_fresh_encodings(ttl, accumulate, limit):
    cache = ItemCache(ttl, accumulate)
    for ids in np.arange(140_000).reshape(20, -1):
        cache.write_encodings(cache.plan_lookup(ids).expired, torch.ones(len(ids), 2))
        cache.end_step()
    state = cache.state_dict()
    assert sum(len(block) for block in state["gradients"] + state["encodings"]["blocks"]) <= limit * 140_000
