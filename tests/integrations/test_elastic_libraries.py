"""Each library on two nodes, of which one joins late with another batch size, against its own single-process run."""

import importlib
import importlib.util
import json
import os
import signal
import warnings
from collections import Counter
from unittest import mock

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.optim.lr_scheduler import LambdaLR

import geartrain as gt
from geartrain.attach.steps import StepDriver
from tests.comm.gradients import plain_look_ahead as plain
from tests.job_server import start_server
from tests.script_nodes import run_nodes, with_two_workers, with_two_workers_on_second_node
from tests.tiers import slow
from tests.trainer.example_loops import INPUTS, TARGETS, flat_weights, make_model

HAS_LIBRARIES = all(importlib.util.find_spec(name) for name in ("accelerate", "lightning", "transformers"))
pytestmark = [
    pytest.mark.multi,
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not HAS_LIBRARIES, reason="the extra 'libraries' is not installed"),
]


def call(name, node, **options):
    """Only the nodes' processes import the libraries."""
    return getattr(importlib.import_module("tests.integrations.library_scripts"), name)(node, **options)


def single_process(name, server, folder, **options):
    (folder / "plain").mkdir()
    [node] = run_nodes(lambda node: call(name, None, **options), server, folder / "plain", count=1)
    return node.result


def trainer_logs(folder):
    history = json.loads((folder / "state.json").read_text())["log_history"]
    times = {"train_runtime": 0, "train_tokens_per_second": 0}
    return {entry["step"]: entry | times for entry in history if "loss" in entry}


def assert_same_metrics(folder):
    torch.testing.assert_close(*(torch.load(folder / node / "metrics.pt") for node in ("node-0", "plain/node-0")))


@pytest.mark.parametrize("name", ["hf_trainer", slow("lightning_trainer")])
def test_under_auto_a_late_node_repeats_no_step(name, job_server, tmp_path):
    expected = single_process(name, job_server, tmp_path)
    nodes = run_nodes(lambda node: call(name, node, strategy="auto:exact=true"), job_server, tmp_path, join_step=5)
    assert all(node.rows for node in nodes)
    torch.testing.assert_close(nodes[0].result, expected)
    # On a busy machine, `auto` may put the other node on standby. It then gets the model, but not the loop's counters.
    torch.testing.assert_close(nodes[1].result[0], expected[0])
    assert not list(tmp_path.rglob("*.geartrain"))
    # A node without a share repeats one row in a step. Three steps of its own would repeat 48.
    assert 4 * 60 <= len(nodes[0].rows + nodes[1].rows) <= 4 * 60 + 16


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        slow("hf_trainer", "rows"),
        ("hf_trainer", "tokens"),
        slow("hf_trainer", "stream"),
        slow("hf_trainer", "coupled"),
        slow("hf_trainer", "best"),
        ("lightning_trainer", "rows"),
        slow("lightning_trainer", "stream"),
        slow("lightning_trainer", "gan"),
        ("accelerate_loop", None),
        slow("fabric_loop", None),
    ],
)
def test_two_nodes_share_the_work_of_one_process(name, kind, job_server, tmp_path):
    options = {"kind": kind} if kind else {}
    expected = single_process(name, job_server, tmp_path, **options)
    first, second = run_nodes(lambda node: call(name, node, **options), job_server, tmp_path, join_step=5)
    torch.testing.assert_close(first.result, expected)
    torch.testing.assert_close(second.result, expected)
    assert second.rows
    if name == "hf_trainer":
        plain = trainer_logs(tmp_path / "plain/node-0")
        logs = trainer_logs(tmp_path / "node-0")
        assert logs.keys() == plain.keys()
        for step, entry in logs.items():
            assert entry == pytest.approx(plain[step], abs=2e-4)
    if (name, kind) == ("lightning_trainer", "rows"):
        assert_same_metrics(tmp_path)
    # A node whose share of an epoch's shorter last step is empty repeats a row, with a weight of zero. With whole
    # batches it repeats one of those, and also in its first step.
    counts = Counter(first.rows + second.rows)
    num_repeated = 5 * 12 if name == "accelerate_loop" else 4
    assert len(counts) == 60 and min(counts.values()) == 4 and counts.total() <= 4 * 60 + num_repeated


@pytest.mark.parametrize(
    ("name", "kind", "strategy"),
    [
        ("hf_trainer", "tokens", "ddp"),
        slow("hf_trainer", "rows", "ddp:delay=1"),
        slow("lightning_trainer", "rows", "ddp"),
        ("lightning_trainer", "rows", "ddp:delay=1"),
        slow("lightning_trainer", "gan", "ddp"),
    ],
)
def test_the_main_node_computes_the_share_of_a_lost_node(name, kind, strategy, job_server, tmp_path):
    def script(node):
        call("lose_other_node", node, step=10)
        return call(name, node, kind=kind, strategy=strategy), gt.init().elastic.record

    expected = single_process(name, job_server, tmp_path, kind=kind)
    main, other = run_nodes(script, job_server, tmp_path, join_step=2, may_fail=True)
    assert other.rows and other.error.endswith("planned\n")
    result, record = main.result
    assert (record.samples, record.dropped_samples) == (4 * 60, 0)
    # Look-ahead changes the weights by less than a lost share would.
    torch.testing.assert_close(result, expected, **({} if strategy == "ddp" else {"rtol": 0, "atol": 0.01}))
    if name == "hf_trainer":
        logs, plain = (trainer_logs(tmp_path / node)[16] for node in ("node-0", "plain/node-0"))
        assert logs["num_input_tokens_seen"] == plain["num_input_tokens_seen"]
    elif kind == "rows":
        assert torch.load(tmp_path / "node-0/metrics.pt")[1].sum() == 4 * 60


def test_four_bit_gradients_add_no_files_to_a_checkpoint(job_server, tmp_path):
    def script(node):
        return call("hf_trainer", node, strategy="ddp:delay=1,codec=int4", save_steps=10)

    run_nodes(script, job_server, tmp_path, count=1, join_step=None)
    assert list(tmp_path.rglob("checkpoint-10"))
    assert not list(tmp_path.rglob("*.geartrain"))


def test_an_accelerate_loop_resumes_with_skip_first_batches(job_server, tmp_path):
    expected = single_process("resumed_accelerate_loop", job_server, tmp_path)
    for node in run_nodes(lambda node: call("resumed_accelerate_loop", node), job_server, tmp_path, join_step=7):
        assert node.rows
        torch.testing.assert_close(node.result, expected)


@pytest.mark.parametrize("name", ["hf_trainer", slow("lightning_trainer")])
def test_two_nodes_look_ahead_as_the_plain_rule_does(name, job_server, tmp_path):
    def script(node):
        shares = {}
        ahead = set()
        assign = StepDriver.assign
        on_batch = node.on_batch

        def record_share(driver, step, work):
            shares[driver.step] = [(part.weight, list(part.samples)) for part in work.microbatches if part.weight]
            return assign(driver, step, work)

        def record_batch(job, rows):
            on_batch(job, rows)
            if job.step_hooks.in_flight is None:
                ahead.add((job.step, node.index))

        options = {"save_steps": 10} if name == "hf_trainer" else {}  # only the main node knows of that
        with mock.patch.object(StepDriver, "assign", record_share), mock.patch.object(node, "on_batch", record_batch):
            weights, *_ = call(name, node, strategy="ddp:delay=1", **options)
        return weights, shares, ahead

    def loss(model, parts):
        total = sum(weight * mse_loss(model(INPUTS[rows]), TARGETS[rows]) for weight, rows in parts)
        return total / sum(weight for weight, _ in parts)

    results = [node.result for node in run_nodes(script, job_server, tmp_path, join_step=2)]
    steps = []
    for step in range(16):
        parts = {index: shares[step] for index, (_, shares, _) in enumerate(results) if shares.get(step)}
        steps.append({index: (sum(weight for weight, _ in own), own) for index, own in parts.items()})
        assert sum(weight for weight, _ in steps[-1].values()) == pytest.approx(1)
    ahead = results[0][2] | results[1][2]
    assert len(steps[13]) == 2 and not {(13, 0), (13, 1)} & ahead

    model = make_model()
    options = {"loss": loss, "ahead": ahead}
    if name == "hf_trainer":
        optimizer = torch.optim.SGD(model.parameters(), 0.2)
        scheduler = LambdaLR(optimizer, lambda step: 1 - step / 16)
        options["clip"] = lambda model: torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    else:
        optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        scheduler = LambdaLR(optimizer, lambda step: 0.7 ** (step // 4))
    plain.train(model, [optimizer], [scheduler], steps, **options)
    for weights, _, _ in results:
        torch.testing.assert_close(weights, flat_weights(model))


def test_an_early_stop_within_an_epoch_keeps_the_local_steps_of_all_nodes(tmp_path):
    def script(node):
        with warnings.catch_warnings(record=True) as caught:
            result = call("hf_trainer", node, kind="early stop", strategy="local_sgd:period=4")
        assert not [each for each in caught if "varying number" in str(each.message)]  # micro-batches of 3, 3 and 2
        return result, gt.init().elastic.record.samples

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, other = run_nodes(script, server, tmp_path, join_step=None)
    assert main.result[0][1] == 6 and main.result[1] == len(main.rows + other.rows) == 92
    torch.testing.assert_close(main.result, other.result)


def test_trainers_with_local_data_count_by_its_size(tmp_path):
    with start_server(tmp_path / "server", min_nodes=2) as server:
        nodes = run_nodes(lambda node: call("hf_trainer_with_local_data", node), server, tmp_path, join_step=None)
    assert [node.result for node in nodes] == pytest.approx([0.125, 0.125])


@pytest.mark.parametrize(
    ("name", "stop", "error"),
    [
        slow("hf_trainer", "SIGTERM", "SystemExit: 75"),
        slow("lightning_trainer", "SIGTERM", "SystemExit: 75"),
        ("hf_trainer", "exception", "ValueError: a bad sample"),
        ("lightning_trainer", "exception", "ValueError: a bad sample"),
    ],
)
def test_the_main_node_saves_when_it_stops_and_resumes(name, stop, error, job_server, tmp_path):
    def preempted(node):
        def on_batch(job, rows):
            if job.step == 5 and stop == "exception":
                raise ValueError("a bad sample")
            if job.step == 5:
                os.kill(os.getpid(), signal.SIGTERM)

        node.on_batch = on_batch
        call(name, node)

    [node] = run_nodes(preempted, job_server, tmp_path, count=1, may_fail=True)
    assert node.error.endswith(f"{error}\n")
    [node] = run_nodes(lambda node: call(name, node, resume=True), job_server, tmp_path, count=1, join_step=None)
    torch.testing.assert_close(node.result, single_process(name, job_server, tmp_path))


@pytest.mark.parametrize("strategy", ["ddp", slow("diloco:period=3,delay=1")])
def test_lightning_saves_if_it_loses_the_job_in_the_last_round(strategy, job_server, tmp_path):
    def script(node):
        def on_batch(job, rows):
            elastic = job.ctx.elastic
            elastic._buffers = lambda: elastic._session.leave_job("the server is gone") or {}

        node.on_batch = on_batch
        call("lightning_trainer", node, strategy=strategy)

    [node] = run_nodes(script, job_server, tmp_path, count=1, may_fail=True)
    assert node.error.endswith("the server is gone\n")
    assert torch.load(tmp_path / "node-0/left-job.ckpt")["epoch"] == 4
    assert (tmp_path / "node-0/left-job.ckpt.geartrain").is_dir() == (strategy != "ddp")


@pytest.mark.slow
def test_a_trainer_with_two_workers_joins(job_server, tmp_path):
    expected = single_process("hf_trainer", job_server, tmp_path, kind="tokens")
    script = with_two_workers_on_second_node(lambda node: call("hf_trainer", node, kind="tokens"))
    for node in run_nodes(script, job_server, tmp_path, count=3):
        assert node.rows
        torch.testing.assert_close(node.result, expected)


@pytest.mark.parametrize(("kind", "accumulation"), [("class weights", 1), ("plain", 2)])
def test_lightning_logs_what_it_logs_alone(kind, accumulation, job_server, tmp_path):
    options = {"kind": kind, "batch_size": 8, "accumulation": accumulation}
    expected = single_process("lightning_classifier", job_server, tmp_path, **options)
    main, other = run_nodes(
        lambda node: call("lightning_classifier", node, **options), job_server, tmp_path, join_step=2
    )
    torch.testing.assert_close(main.result, expected, rtol=1e-5, atol=1e-5)
    assert other.rows


@pytest.mark.slow
def test_a_main_node_with_two_workers_moves_its_state_as_often_with_help(job_server, tmp_path):
    options = {"kind": "spectral norm", "accumulation": 2, "rows": 48}
    expected, _ = single_process("lightning_classifier", job_server, tmp_path, batch_size=8, **options)

    def script(node):
        devices = 2 if node.index < 2 else 1
        if devices == 2:
            os.environ.update(TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
        else:
            call("lose_other_node", node, step=7)
        return call("lightning_classifier", node, batch_size=4, devices=devices, **options)

    script = with_two_workers(script, first_index=0)
    main, _, other = run_nodes(script, job_server, tmp_path, count=3, num_main_workers=2, join_step=1, may_fail=True)
    torch.testing.assert_close(main.result[0], expected)
    assert other.rows and other.error.endswith("planned\n")
