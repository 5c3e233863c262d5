"""A node with less memory halves its passes until they fit, and the job still trains the plain script's model."""

import os
import time
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.pool.environment import END_FILE_VARIABLE
from tests.attach.test_fallback import with_lightning, with_trainer
from tests.script_nodes import ScriptNode, is_extra_step, run_nodes
from tests.tiers import slow
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, flat_weights, make_model

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]


def limit_memory(node, fits):
    """Let the forward passes of this process fail unless `fits(number of samples)`."""

    def on_batch(job, rows):
        if not fits(len(rows)):
            raise torch.OutOfMemoryError("out of memory")
        ScriptNode.on_batch(node, job, rows)

    node.on_batch = on_batch


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("train", "fails_in"),
    [
        slow(with_trainer, "the first test"),
        (with_lightning, "the first test"),
        (with_trainer, "a real step"),
        pytest.param(with_lightning, "a real step", marks=pytest.mark.slow),
    ],
)
def test_a_library_halves_its_passes(train, fails_in, job_server, workdir, tmp_path):
    pytest.importorskip("transformers" if train is with_trainer else "lightning")

    def script(node):
        os.environ["GEARTRAIN_STRATEGY"] = "ddp"
        failed = Path("../node-1/failed")

        def fits(count):
            if count > 3 and (fails_in == "the first test" or not is_extra_step()):
                failed.touch()
                return False
            return True

        def wait_for_return(step):
            elastic = gt.init().elastic
            while node.index == 0 and failed.exists() and len(elastic.record.members) == 1:
                if elastic.waiting_nodes() or elastic.record.is_repeated:
                    break
                time.sleep(0.02)

        if node.index == 1:
            limit_memory(node, fits)
        weights = train(node, wait_for_return)
        vars(node).pop("on_batch", None)
        return weights

    main, other = run_nodes(script, job_server, tmp_path, join_step=1)
    assert (tmp_path / "node-1/failed").exists() and other.rows
    torch.testing.assert_close(main.result, train(None))


def loop(node=None, wait=lambda step: None):
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with nullcontext(Unattached()) if node is None else gt.attach(model, optimizer, strategy="ddp") as job:
        loader = job.shard(DataLoader(range(48), 8))
        for _ in job.epochs(2):
            for rows in loader:
                if node is not None:
                    node.on_batch(job, rows)
                    wait(job.step)
                optimizer.zero_grad()
                mse_loss(model(INPUTS[rows]), TARGETS[rows]).backward()
                optimizer.step()
    return flat_weights(model)


@pytest.mark.parametrize("capacity", [2, 1])
def test_a_loop_starts_again_with_smaller_passes(capacity, job_server, tmp_path):
    """Each further process stands for a new start of the script by `join`, which the last one's end precedes."""

    def script(node):
        if node.index == 0:
            elastic = gt.init().elastic
            events = []

            def wait(step):
                while step == 1 and not elastic.waiting_nodes() and len(events) < 3:
                    events[:] = [each.detail for each in elastic._session.protocol.latest.events if each.detail]
                    Path("events").write_text(str(len(events)))
                    time.sleep(0.02)

            return loop(node, wait), events

        while not (Path("../node-0/events").exists() and Path("../node-0/events").read_text() == str(node.index - 1)):
            time.sleep(0.02)
        os.environ[END_FILE_VARIABLE] = str(Path("ended").absolute())
        mock.patch("geartrain.attach.pool_script.end_helper_script", side_effect=SystemExit).start()
        limit_memory(node, lambda count: count <= capacity)
        try:
            return loop(node)
        finally:
            del node.on_batch

    main, *others = run_nodes(script, job_server, tmp_path, join_step=None, count=4, may_fail=True)
    weights, events = main.result
    torch.testing.assert_close(weights, loop())
    assert all("starts again" in event for event in events[:2])
    if capacity == 2:
        assert len(events) == 2 and others[2].rows
    else:
        assert "cannot help" in events[2] and (tmp_path / "node-3/ended").exists()
