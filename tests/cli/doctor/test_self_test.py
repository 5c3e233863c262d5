"""`geartrain doctor --train`."""

import importlib
import json
from dataclasses import replace

import pytest
import torch

import geartrain as gt
from geartrain.cli.doctor.node_checks import check_codecs, check_device
from geartrain.comm.codecs.blockwise import BlockwiseInt
from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.fake_cuda.processes import launch_with_fake_gpus

self_test = importlib.import_module("geartrain.cli.doctor.self_test")


@pytest.fixture(autouse=True)
def no_trials(monkeypatch):
    """`test_run_trials.py` has those."""
    monkeypatch.setattr(self_test, "TRIALS", {})


def run_self_test(monkeypatch, tmp_path, strategy="ddp", change=lambda options: None, workers=2, join=None):
    """Test one strategy on simulated workers, with `change` applied to the arguments of each training."""

    def train(task, *, device, timeout, **options):
        options["task"] = task
        change(options)
        return gt.train(**options, engine="simulated", cluster="ethernet-10g")

    monkeypatch.setattr(self_test, "train", train)
    monkeypatch.setattr(self_test._FamilyTester, "_predict", lambda tester, strategy: None)
    monkeypatch.setattr(self_test, "list_families", lambda: {"family": strategy})
    report = gt.self_test(workers=workers, device="cpu", join=join, out=tmp_path)
    assert list(tmp_path.iterdir()) == [report.file]
    assert json.loads(report.file.read_text())["outcome"] == report.outcome
    assert str(report).lower().startswith(report.outcome)
    return report


def keep_families(monkeypatch, *names):
    families = self_test.list_families()
    monkeypatch.setattr(self_test, "list_families", lambda: {name: families[name] for name in names})


def test_registered_families_follow_those_that_they_name(monkeypatch):
    monkeypatch.setattr(self_test, "_CORE_FAMILIES", {"first": "ddp", "last": "fsdp"})
    monkeypatch.setattr(self_test, "ADDED", self_test.RegisteredFamily(strategy="zero1", after="first"), raising=False)
    monkeypatch.setattr(self_test, "part_entry_points", lambda group: {"added": f"{self_test.__name__}:ADDED"})
    assert list(self_test.list_families().items()) == [("first", "ddp"), ("added", "zero1"), ("last", "fsdp")]


def test_every_family_of_the_core_has_a_member():
    def family(strategy):
        return type(strategy).__module__.split(".")[2]

    tested = {family(parse(text.format(degree=2))) for text in self_test.list_families().values()}
    core = [name for name, source in STRATEGY_REGISTRY.builtin.items() if source.startswith("geartrain.strategies.")]
    assert tested >= {family(parse(name)) for name in core if parse(name).effect != "chosen"}


@pytest.mark.extended
def test_other_update_rule_fails(monkeypatch, tmp_path):
    assert run_self_test(monkeypatch, tmp_path, "local_sgd:period=3").outcome == "failed"


@pytest.mark.extended
def test_resuming_that_starts_over_fails(monkeypatch, tmp_path):
    def start_over(options):
        options.update(resume=False, overwrite=True)

    report = run_self_test(monkeypatch, tmp_path, change=start_over)
    assert report.outcome == "failed" and report.families[0].weight_error < 1e-4


@pytest.mark.parametrize(("error", "outcome"), [(RankFailed, "failed"), (ConfigurationError, "not checked")])
def test_error_is_kept_in_the_report(monkeypatch, tmp_path, error, outcome):
    def fail(options):
        raise error("the cause")

    report = run_self_test(monkeypatch, tmp_path, change=fail)
    assert report.outcome == outcome and "the cause" in report.file.read_text()
    passed = replace(report.families[0], outcome="passed")
    assert replace(report, families=(passed, *report.families)).outcome == outcome


def test_one_worker_cannot_check_communication(monkeypatch, tmp_path):
    assert run_self_test(monkeypatch, tmp_path, workers=1).outcome == "not checked"


def outcomes_of_checks(report):
    return {check.name: check.outcome for check in report.checks}


@pytest.mark.parametrize("damage", [torch.Tensor.zero_, torch.Tensor.nan_to_num_, lambda out: out.mul_(1.01)])
def test_broken_codec_fails_and_is_named(monkeypatch, tmp_path, damage):
    decode = BlockwiseInt.decode

    def broken_decode(codec, payload, spec, out):
        decode(codec, payload, spec, out)
        damage(out)

    monkeypatch.setattr(BlockwiseInt, "decode", broken_decode)
    report = run_self_test(monkeypatch, tmp_path, workers=1)
    assert outcomes_of_checks(report) == {"device": "passed", "codecs": "failed", "link": "skipped"}
    assert report.outcome == "failed" and "int8" in str(report) and "top_k" not in str(report)


def test_device_that_multiplies_wrongly_fails(monkeypatch, tmp_path):
    monkeypatch.setattr(torch.Tensor, "__matmul__", lambda left, right: 1.01 * torch.matmul(left, right))
    assert outcomes_of_checks(run_self_test(monkeypatch, tmp_path, workers=1))["device"] == "failed"


def test_mac_tests_its_gpu_by_default(monkeypatch, tmp_path):
    monkeypatch.setattr("geartrain.common.devices.default_device_type", lambda: "mps")
    keep_families(monkeypatch)
    report = gt.self_test(out=tmp_path)
    assert (report.device, report.workers) == ("mps", 1)


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.usefixtures("workdir")
def test_device_and_codecs_pass_on_a_gpu():
    def check():
        check_device(torch.device("cuda", 0))
        check_codecs(torch.device("cuda", 0))

    launch_with_fake_gpus(check, 1)


@pytest.mark.multi
@pytest.mark.extended
def test_link_is_measured_without_joining_the_job(monkeypatch, tmp_path, job_server):
    monkeypatch.setenv("GEARTRAIN_JOIN", str(job_server.invite_path))
    report = run_self_test(monkeypatch, tmp_path, workers=1)
    assert outcomes_of_checks(report) == {"device": "passed", "codecs": "passed", "link": "passed"}
    status = gt.status(job_server.invite_path)
    assert (status.state, status.nodes) == ("not started", ())


@pytest.mark.multi
@pytest.mark.extended
def test_rejected_invite_fails_and_the_report_has_no_secrets(monkeypatch, tmp_path, job_server):
    invite = replace(job_server.invite, token="wrong-token")
    secrets = [invite.encode(), invite.token, "127.0.0.1", "8.8.4.4", "2606:4700::1111", str(tmp_path)]
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("NCCL_PLUGIN_TOKEN", "hunter2")

    def fail(options):
        raise RankFailed(f"the cause: {' '.join(secrets)}")

    report = run_self_test(monkeypatch, tmp_path, change=fail, join=invite.encode())
    assert outcomes_of_checks(report)["link"] == "failed"
    for text in (str(report), report.file.read_text(), report.to_html()):
        assert "the cause" in text
        assert [secret for secret in [*secrets, "hunter2"] if secret[-30:] in text] == []


@pytest.mark.multi
@pytest.mark.extended
def test_real_processes_pass(monkeypatch, tmp_path):
    keep_families(monkeypatch, "pipeline")
    report = gt.self_test(out=tmp_path)
    (family,) = report.families
    assert report.outcome == "passed" and family.step_time > 0 and family.predicted_step_time > 0


@pytest.mark.multi
@pytest.mark.slow
def test_overlap_passes(monkeypatch, tmp_path):
    keep_families(monkeypatch, "overlapped")
    report = gt.self_test(out=tmp_path)
    assert report.outcome == "passed", str(report)


@pytest.mark.multi
@pytest.mark.slow
def test_all_families_pass(tmp_path):
    assert gt.self_test(out=tmp_path).outcome == "passed"
