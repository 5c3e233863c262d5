"""What geartrain says among the output of a script."""

import io
import logging
import sys
from unittest import mock

import pytest
from torch.utils.data import DataLoader

from geartrain.common import logs
from geartrain.integrations import job_steps
from geartrain.integrations.loop_adapter import TrainingLoopAdapter


def test_a_warning_is_marked_and_has_its_own_line_beside_a_progress_bar(monkeypatch):
    tqdm = pytest.importorskip("tqdm")
    logger = logging.Logger("script")
    screen = io.StringIO()
    monkeypatch.setattr(logs, "_package_logger", logger)
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(tqdm.tqdm, "monitor_interval", 0)
    logs.log_beside_script()
    logs.log_beside_script()
    with tqdm.tqdm(total=3):
        logger.warning("Node %s left", "laptop")
    assert screen.getvalue().splitlines().count("geartrain: Node laptop left") == 1


@pytest.mark.parametrize("verbose", [False, True])
def test_details_need_verbose_even_if_the_script_logs_its_own(verbose, monkeypatch, caplog):
    logger = logging.getLogger(f"stands_for_geartrain_{verbose}")
    monkeypatch.setattr(logs, "_package_logger", logger)
    if verbose:
        monkeypatch.setenv("GEARTRAIN_VERBOSE", "1")
    with caplog.at_level(logging.INFO):
        logs.log_beside_script()
        logger.info("the job uses ddp")
    assert bool(caplog.messages) == verbose


def test_a_job_that_exits_when_it_finishes_is_not_saved_again():
    adapter = TrainingLoopAdapter("ddp", skip_unused=False)
    adapter.job = mock.Mock(**{"finish.side_effect": SystemExit(75)})
    with pytest.raises(SystemExit):
        adapter.detach_strategy()
    assert adapter.job is None


@pytest.mark.parametrize(("coupled_loss", "accumulation", "warns"), [(True, 1, 1), (True, 2, 0), (None, 1, 0)])
def test_a_step_that_cannot_be_divided_is_reported(coupled_loss, accumulation, warns, caplog):
    ctx = mock.Mock(num_workers=1)
    with mock.patch.object(job_steps, "init", return_value=ctx), mock.patch.object(job_steps, "ShardedLoader"):
        loader = DataLoader(range(16), batch_size=4)
        steps = job_steps.JobSteps(loader, accumulation, on_step=print, local_data=False, coupled_loss=coupled_loss)
        steps.connect(mock.Mock(ctx=ctx))
    assert caplog.text.count("Other machines cannot help") == warns
