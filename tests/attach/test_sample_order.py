"""An evaluation within an epoch draws random numbers, and the samples still come in the plain loader's order."""

import copy
import os
import random
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, RandomSampler

import geartrain as gt
from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.sampler_probe import check_order_can_be_shared
from geartrain.common.errors import StrategyError
from geartrain.core.task.own_generators import OwnGenerator, find_generators, global_generators
from geartrain.pool.environment import ALONE_VARIABLE, END_FILE_VARIABLE
from tests.attach.test_fallback import run_main
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, flat_weights, make_model
from tests.trainer.loops import run

BATCH = 4


class DrawingSampler:
    """Shuffles each block of `size` rows when it reaches it."""

    def __init__(self, size, shuffle=torch.randperm):
        self.size = size
        self.shuffle = shuffle
        self.passes = []

    def __len__(self):
        return 48

    def __iter__(self):
        self.passes.append("begun")
        for start in range(0, len(self), self.size):
            print("shuffling")
            yield from (start + int(offset) for offset in self.shuffle(self.size))


def train(attach, make_loader, evaluation_steps, *, saved=None, save_step=None):
    """Return the weights, and a checkpoint of `save_step`."""
    generator = torch.Generator().manual_seed(5)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job = attach(model, optimizer)
    torch.manual_seed(0)
    loader = job.shard(make_loader(generator), coupled_loss=False)
    step = 0
    checkpoint = None
    if saved is not None:
        model.load_state_dict(saved[0])
        job.load_state_dict(saved[1])
        step = job.step
    for _ in job.epochs(3):
        for rows in loader:
            optimizer.zero_grad()
            mse_loss(model(INPUTS[rows]), TARGETS[rows]).backward()
            optimizer.step()
            step += 1
            if job.is_main and step % evaluation_steps == 0:
                list(DataLoader(range(7), 7, shuffle=True, generator=loader.generator))
            if step == save_step:
                checkpoint = copy.deepcopy([model.state_dict(), job.state_dict()])
    job.finish()
    return flat_weights(model), checkpoint


@pytest.mark.extended
@settings(max_examples=12)
@given(st.integers(BATCH, 20), st.booleans(), st.integers(1, 4), st.data())
def test_loaders_may_share_a_generator_also_across_a_resume(num_rows, drop_last, evaluation_steps, data):
    def make_loader(generator):
        return DataLoader(range(num_rows), BATCH, shuffle=True, drop_last=drop_last, generator=generator)

    save_step = data.draw(st.integers(1, 2 * len(make_loader(None))))
    attached = partial(train, partial(gt.attach, strategy="ddp"), make_loader, evaluation_steps)
    expected, _ = train(Unattached, make_loader, evaluation_steps)
    whole = run(lambda ctx: attached(save_step=save_step), 2)
    resumed = run(lambda ctx: attached(saved=whole[ctx.rank][1]), 2)
    torch.testing.assert_close(whole[0][0], expected)
    torch.testing.assert_close(resumed[0][0], expected)


SHARED = torch.Generator()


class Augmented:
    def __init__(self):
        self.generator = np.random.default_rng(0)

    def __getitem__(self, row):
        return row + self.generator.random()


def drawing_loader(*arguments, dataset=range(48), **options):
    return DataLoader(dataset, BATCH, sampler=DrawingSampler(*arguments), **options)


DISTURBED = {
    "each batch": lambda: drawing_loader(BATCH),
    "once in mid-epoch": lambda: drawing_loader(24),
    "NumPy's generator": lambda: drawing_loader(BATCH, np.random.permutation),
    "Python's generator": lambda: drawing_loader(BATCH, lambda size: random.sample(range(size), size)),
    "a variable of the script": lambda: drawing_loader(BATCH, partial(torch.randperm, generator=SHARED)),
    "with replacement": lambda: DataLoader(range(48), BATCH, sampler=RandomSampler(range(48), True, generator=SHARED)),
}
UNDISTURBED = {
    "at the start": lambda: drawing_loader(48),
    "its own generator": lambda: drawing_loader(BATCH, np.random.default_rng(0).permutation),
    "augmentation": lambda: drawing_loader(BATCH, dataset=Augmented()),
    "a random collator": lambda: drawing_loader(BATCH, collate_fn=lambda rows: torch.rand(len(rows))),
}


@pytest.mark.parametrize("name", DISTURBED | UNDISTURBED)
def test_only_a_sampler_that_others_can_disturb_is_refused_and_the_test_leaves_no_trace(name, monkeypatch, capfd):
    loader = (DISTURBED | UNDISTURBED)[name]()
    source = BatchSource(loader, 1)
    model, with_dropout = nn.Sequential(nn.Dropout(0.0)), nn.Sequential(nn.Dropout(0.1))
    generators = [OwnGenerator(torch.default_generator), *global_generators(), *find_generators([SHARED, loader])]
    checksums = [each.checksum() for each in generators]
    check_order_can_be_shared(source, model)  # it may not train alone

    monkeypatch.setenv(END_FILE_VARIABLE, os.devnull)
    monkeypatch.setenv(ALONE_VARIABLE, "1")
    check_order_can_be_shared(source, with_dropout)
    with pytest.raises(StrategyError, match="inside the sampler") if name in DISTURBED else nullcontext():
        check_order_can_be_shared(source, model)
    assert [each.checksum() for each in generators] == checksums
    assert not getattr(loader.sampler, "passes", []) and capfd.readouterr().out == ""


def test_a_sampler_that_cannot_be_tested_is_refused(monkeypatch):
    monkeypatch.setenv(END_FILE_VARIABLE, os.devnull)
    monkeypatch.setenv(ALONE_VARIABLE, "1")
    source = BatchSource(drawing_loader(BATCH, lambda size: 1 / 0), 1)
    with pytest.raises(StrategyError, match="cannot be tested"):
        check_order_can_be_shared(source, nn.Identity())


def own_loop(is_attached):
    attach = partial(gt.attach, strategy="ddp") if is_attached else Unattached
    return train(attach, lambda _: drawing_loader(24), 4)[0]


def lightning_fit(is_attached):
    import lightning

    from geartrain.integrations.lightning import GeartrainStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

        def training_step(self, rows):
            return mse_loss(self.model(INPUTS[rows]), TARGETS[rows])

        def validation_step(self, rows):
            pass

    module = Module()
    torch.manual_seed(0)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=GeartrainStrategy("ddp") if is_attached else "auto",
        max_epochs=2,
        val_check_interval=3,
        accumulate_grad_batches=2,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, drawing_loader(BATCH), DataLoader(range(2), 2))
    return flat_weights(module)


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize("fit", [own_loop, lightning_fit])
def test_with_such_a_sampler_the_main_node_trains_the_plain_model_alone(fit, job_server, tmp_path):
    def script(node):
        return (fit(False), fit(True)) if node.index == 0 else None

    (expected, weights), line, _ = run_main(script, job_server, tmp_path)
    assert "Training alone, because the sampler draws" in line
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)
