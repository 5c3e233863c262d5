"""With accumulation, a Lightning script in an elastic job counts the batches that it counts without geartrain."""

import time
from collections import defaultdict

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, IterableDataset

from tests.job_server import start_server
from tests.script_nodes import is_extra_step, run_nodes
from tests.trainer.example_loops import INPUTS, TARGETS, flat_weights, make_model

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(400)]

ROWS = 42
BATCH = 4
ACCUMULATION = 3  # so an epoch's steps have 3, 3, 3 and 2 batches


class Stream(IterableDataset):
    def __init__(self, rows=ROWS):
        self.rows = rows

    def __iter__(self):
        return iter(range(self.rows))


def fit(strategy, dataset, options, seed):
    """Return the weights, what the hooks have seen, and the number of samples that this node has trained."""
    import lightning

    from geartrain.integrations.lightning import GeartrainStrategy

    seen = defaultdict(list)
    trained = []

    def note(hook, trainer, *values):
        if not is_extra_step():
            counts = (trainer.accumulate_grad_batches, trainer.num_training_batches, trainer.global_step)
            seen[hook].append((*counts, *values))

    class Watcher(lightning.Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            note("callback", trainer, batch_idx)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model()

        def configure_optimizers(self):
            note("optimizers", self.trainer, self.trainer.estimated_stepping_batches)
            optimizer = torch.optim.SGD(self.parameters(), lr=0.3)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
            return [optimizer], [{"scheduler": scheduler, "interval": "step", "frequency": 2}]

        def on_train_epoch_start(self):
            loader = self.trainer.train_dataloader
            note("epoch", self.trainer, loader.batch_size, isinstance(dataset, Stream) or len(loader))

        def on_train_batch_start(self, batch, batch_idx):
            note("start", self.trainer, batch_idx)

        def training_step(self, rows, batch_idx):
            if not is_extra_step():
                trained.extend(rows)
                time.sleep(0.004 * len(rows))  # so that the nodes are about equally fast
            return mse_loss(self.model(INPUTS[rows]), TARGETS[rows]) * (1 + batch_idx / 10)

        def optimizer_step(self, epoch, batch_idx, *args):
            note("update", self.trainer, batch_idx)
            super().optimizer_step(epoch, batch_idx, *args)

        def on_train_batch_end(self, outputs, batch, batch_idx):
            note("end", self.trainer, batch_idx)
            if self.global_step == 0:  # the main node trains the first step alone
                note("first outputs", self.trainer, float(outputs["loss"]), int(batch.sum()))

        def validation_step(self, rows):
            note("validation", self.trainer, self.current_epoch, float(flat_weights(self).sum()))
            self.trainer.should_stop = len(seen["validation"]) == 7

    torch.manual_seed(0)
    module = Module()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=GeartrainStrategy(strategy) if strategy else "auto",
        max_epochs=3,
        accumulate_grad_batches=ACCUMULATION,
        callbacks=[Watcher()],
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    shuffles = not isinstance(dataset, Stream)
    generator = None if seed is None else torch.Generator().manual_seed(seed)
    loader = DataLoader(dataset, BATCH, shuffle=shuffles, generator=generator)
    trainer.fit(module, loader, DataLoader(range(2), 2))
    return flat_weights(module), dict(seen), len(trained)


@pytest.mark.parametrize(
    ("dataset", "options", "seed"),
    [
        (range(ROWS), {"limit_train_batches": 0.7, "val_check_interval": 0.3}, 1),
        (range(ROWS), {"val_check_interval": 2}, None),
        (range(ROWS), {"val_check_interval": 4, "check_val_every_n_epoch": None}, 1),
        (range(ROWS), {"val_check_interval": 4, "check_val_every_n_epoch": None}, None),
        (Stream(), {"limit_train_batches": 8, "val_check_interval": 5}, 1),
        (Stream(4 * BATCH), {"val_check_interval": 5, "check_val_every_n_epoch": None}, 1),
        (Stream(BATCH), {"val_check_interval": 2, "check_val_every_n_epoch": None}, 1),
    ],
    ids=[
        "fractions",
        "within the first step",
        "across epochs",
        "across epochs, global generator",
        "stream",
        "stream ends early",
        "stream of one batch",
    ],
)
def test_hooks_see_the_batches_of_the_plain_script(dataset, options, seed, tmp_path):
    pytest.importorskip("lightning")

    def script(node):
        return [fit(strategy, dataset, options, seed) for strategy in (None, "ddp")]

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, other = run_nodes(script, server, tmp_path, join_step=None)
    (plain_weights, plain_seen, plain_count), (weights, seen, count) = main.result
    assert 0 < count < plain_count
    for hook, values in plain_seen.items():
        if hook in ("callback", "start", "end"):  # an early stop within a step comes before all of its batches
            values = values[: max(len(seen[hook]), len(values) - ACCUMULATION + 1)]
        torch.testing.assert_close(seen[hook], values, rtol=1e-5, atol=1e-5, msg=f"{hook}: {seen[hook]} {values}")
    torch.testing.assert_close(weights, plain_weights)
    torch.testing.assert_close(other.result[1][0], plain_weights)
