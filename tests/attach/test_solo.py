"""A main node that is alone under `geartrain run` takes its steps without rounds, and as `python` would."""

import os
import pkgutil
from pathlib import Path
from statistics import fmean
from unittest import mock

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.pool.environment import ALONE_VARIABLE, END_FILE_VARIABLE
from tests.attach.test_fallback import failing, under_run, with_lightning, with_trainer
from tests.script_nodes import run_nodes
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, flat_weights, make_model

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]

TRAINER_LOG = "transformers.trainer_callback.CallbackHandler.on_log"
LIGHTNING_LOG = "lightning.pytorch.trainer.connectors.logger_connector.result._ResultMetric.update"


def with_rare_reports(script):
    """The main node has the environment of `geartrain run`, and the clock never ends its silent steps."""

    def run(node):
        if node.index == 0:
            os.environ.update({END_FILE_VARIABLE: str(Path("ended").absolute()), ALONE_VARIABLE: "1"})
        with mock.patch("geartrain.elastic.solo._REPORT_SECONDS", 1e9):
            return script(node)

    return run


def loop(node=None, *, accumulates=False):
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    job = Unattached() if node is None else gt.attach(model, optimizer, schedulers=[scheduler])
    loader = job.shard(DataLoader(range(48), 6, shuffle=True, generator=torch.Generator().manual_seed(0)))
    losses = []
    for _ in job.epochs(4):
        for index, rows in enumerate(loader):
            if node is not None:
                node.on_batch(job, rows)
            loss = mse_loss(model(INPUTS[rows]), TARGETS[rows])
            loss.backward()
            if node is not None:
                job.track(loss=loss)
            if index % 2 or not accumulates:
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
            losses.append(loss.item() if node is None else job.metrics()["loss"])
    elastic = None if node is None else gt.init().elastic
    job.finish()
    return flat_weights(model), losses, elastic and elastic.record


def test_no_step_has_a_round_or_buffers(job_server, tmp_path):
    def script(node):
        from geartrain.comm.gradients.ddp_hooks import DDPHooks

        with (
            failing("geartrain.elastic.rounds.NodeRounds.start_round", lambda: True),
            mock.patch.object(DDPHooks, "close", autospec=True) as close,
        ):
            result = loop(node)
        assert all("_buckets" not in vars(call.args[0]) for call in close.call_args_list) and close.called
        return result

    [main] = run_nodes(with_rare_reports(script), job_server, tmp_path, count=1, join_step=None)
    weights, losses, record = main.result
    plain_weights, plain_losses, _ = loop()
    assert torch.equal(weights, plain_weights) and losses == plain_losses
    assert (record.step, record.samples, record.dropped_samples) == (32, 4 * 48, 0)
    assert record.num_commits < 16 and record.main.speed


def test_a_node_joins_during_silent_steps(job_server, tmp_path):
    main, other = run_nodes(with_rare_reports(loop), job_server, tmp_path, join_step=11)
    weights, _, record = main.result
    assert other.rows and (record.step, record.samples) == (32, 4 * 48)
    torch.testing.assert_close(weights, loop()[0])


def test_a_loop_that_accumulates_without_saying_so(job_server, tmp_path):
    script = under_run(lambda node: loop(node, accumulates=True))
    [main] = run_nodes(script, job_server, tmp_path, count=1, join_step=None)
    (weights, _, _), [line] = main.result
    assert "num_microbatches" in line and torch.equal(weights, loop(accumulates=True)[0])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("train", [with_trainer, with_lightning])
def test_a_library_trains_and_logs_as_always(train, job_server, workdir, tmp_path):
    pytest.importorskip("transformers" if train is with_trainer else "lightning")

    def train_and_log(node):
        name = TRAINER_LOG if train is with_trainer else LIGHTNING_LOG
        with mock.patch(name, autospec=True, side_effect=pkgutil.resolve_name(name)) as log:
            weights = train(node, **({"logging_steps": 2} if train is with_trainer else {}))
        if train is with_trainer:
            return weights, [call.args[4]["loss"] for call in log.call_args_list if "loss" in call.args[4]]
        _, values, batch_sizes = zip(*(call.args for call in log.call_args_list), strict=True)
        return weights, [fmean(map(float, values), batch_sizes)]  # as Lightning averages an epoch

    def script(node):
        with failing("geartrain.elastic.rounds.NodeRounds.start_round", lambda: True):
            return train_and_log(node)

    [main] = run_nodes(with_rare_reports(under_run(script)), job_server, tmp_path, count=1, join_step=None)
    (weights, losses), lines = main.result
    plain_weights, plain_losses = train_and_log(None)
    torch.testing.assert_close(weights, plain_weights)
    assert lines == [] and losses and losses == pytest.approx(plain_losses, rel=1e-4)
