"""A script that changes which parameters it trains keeps its helpers, and ends with the plain script's model."""

import os
import time

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

import geartrain as gt
from tests.attach.test_solo import with_rare_reports
from tests.script_nodes import is_extra_step, is_filler, run_nodes, with_two_workers
from tests.tiers import slow
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, flat_weights, make_model

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]

STEPS_PER_EPOCH = 6
CHANGE_STEP = 6
LAST_STEP = 24


def wait_for_dismissed_node(step):
    """The main node would finish these few steps before the other one has noticed anything."""
    node = gt.init().elastic
    if node.is_main and step == CHANGE_STEP + 2 and gt.init().rank == 0:
        while len(node.record.members) == 1 and not node.waiting_nodes():
            time.sleep(0.02)


def loop(node=None, *, change, waits=True, stops_at=None, **options):
    """Return the weights, and the steps in which this node had a share."""
    model = make_model()
    model[0].requires_grad_(change == "freeze")
    optimizer = torch.optim.AdamW(model[1:].parameters() if "group" in change else model.parameters(), 0.01)
    job = Unattached() if node is None else gt.attach(model, optimizer, **options)
    loader = job.shard(DataLoader(range(48), 8, shuffle=True, generator=torch.Generator().manual_seed(0)))
    steps = []
    step = -1

    def apply_change():
        model[0].requires_grad_(change != "freeze")
        if "group" in change:
            optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.003})

    for epoch in job.epochs(LAST_STEP // STEPS_PER_EPOCH):
        if epoch == 1 and "in step" not in change:
            apply_change()
        for rows in loader:
            step = step + 1 if node is None else job.step
            if step == CHANGE_STEP and "in step" in change:
                apply_change()
            if step == stops_at:
                job.close()
                return None
            if node is not None:
                node.on_batch(job, rows)
                if not (is_extra_step() or is_filler()):
                    steps.append(step)
                if waits:
                    wait_for_dismissed_node(step)
            optimizer.zero_grad()
            mse_loss(model(INPUTS[rows]), TARGETS[rows]).backward()
            optimizer.step()
    job.finish()
    return flat_weights(model), steps


@pytest.mark.parametrize(
    ("change", "join_step"),
    [
        ("unfreeze", 1),
        slow("group in step", 1),
        slow("group", 7),  # the late node runs the code of that epoch after it has got the group
        ("group", 13),  # it never runs that code
        pytest.param("freeze", 1, marks=pytest.mark.slow),
        pytest.param("group", 1, marks=pytest.mark.slow),
    ],
)
def test_the_other_node_helps_after_the_change(change, join_step, job_server, tmp_path):
    script = with_rare_reports(lambda node: loop(node, change=change, waits=join_step < CHANGE_STEP))
    main, other = run_nodes(script, job_server, tmp_path, join_step=join_step)
    torch.testing.assert_close(main.result[0], loop(change=change)[0])
    assert max(other.result[1]) > CHANGE_STEP + 2


def test_a_main_node_with_two_workers(job_server, tmp_path):
    script = with_two_workers(lambda node: loop(node, change="group in step", waits=False, strategy="ddp"), 0)
    main, _, other = run_nodes(script, job_server, tmp_path, count=3, join_step=None)
    torch.testing.assert_close(main.result[0], loop(change="group in step")[0])
    torch.testing.assert_close(other.result[0], main.result[0])


def test_a_resumed_script_trains_what_it_had_unfrozen(job_server, tmp_path):
    for options in ({"stops_at": 15}, {"resume": True}):
        script = with_rare_reports(lambda node, options=options: loop(node, change="group", waits=False, **options))
        [main] = run_nodes(script, job_server, tmp_path, count=1, join_step=None)
    weights, steps = main.result
    assert steps[0] == 15
    torch.testing.assert_close(weights, loop(change="group")[0])


def with_lightning(node=None):
    import lightning
    from lightning.pytorch.callbacks import BackboneFinetuning

    from geartrain.integrations.unchanged.lightning import fit_with_lightning

    steps = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            layers = make_model()
            self.backbone, self.head = layers[:1], layers[1:]

        def training_step(self, rows, index):
            if node is not None:
                node.on_batch(type("Job", (), {"step": self.global_step}), rows)
                wait_for_dismissed_node(self.global_step)
                if not (is_extra_step() or is_filler()):
                    steps.append(self.global_step)
            return mse_loss(self.head(self.backbone(INPUTS[rows])), TARGETS[rows])

        def configure_optimizers(self):
            return torch.optim.Adam(self.head.parameters(), 0.01)

    trainer = lightning.Trainer(
        accelerator="cpu", max_epochs=4, logger=False, enable_progress_bar=False, callbacks=[BackboneFinetuning(1)]
    )
    module = Module()
    if node is None:
        trainer.fit(module, DataLoader(range(48), 8))
    else:
        os.environ["GEARTRAIN_STRATEGY"] = "ddp"
        fit_with_lightning(lightning.Trainer.fit, trainer, module, DataLoader(range(48), 8))
    return flat_weights(module), steps


@pytest.mark.filterwarnings("ignore")
def test_lightning_unfreezes_a_backbone(job_server, workdir, tmp_path):
    pytest.importorskip("lightning")
    main, other = run_nodes(with_rare_reports(with_lightning), job_server, tmp_path, join_step=1)
    torch.testing.assert_close(main.result[0], with_lightning()[0])
    assert max(other.result[1]) > CHANGE_STEP + 2
