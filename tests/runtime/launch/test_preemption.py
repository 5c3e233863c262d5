"""Tests of trainings that are signalled or lose a process, and of checkpoints by elapsed time."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import torch

import geartrain as gt
from geartrain.checkpoint.files import list_checkpoints, read_checkpoint_metadata
from geartrain.common.errors import ConfigurationError, PreemptedError
from geartrain.runtime.launch.signals import raise_on_signals, save_on_signals
from tests.python_path import python_path
from tests.runtime.launch.launching import ROOT, free_port
from tests.tiers import slow

TASK = f"{Path(__file__).with_name('signalled_task.py')}:task"
STEPS = 40
TRAIN = ["-m", "geartrain", "train", "--task", TASK, "--steps", str(STEPS), "--batch", "12", "--out", "run"]

pytestmark = pytest.mark.xdist_group("processes")


@contextmanager
def start_hosts(folder, fault, *args, hosts=1, command=lambda host: TRAIN, **variables):
    """Start `train` once for each host, in a process group of its own."""
    environ = {**os.environ, "PYTHONPATH": python_path(ROOT), "FAULT": fault, **variables}
    port = free_port()
    processes = []
    try:
        for host in range(hosts):
            if hosts > 1:
                environ.update(RANK=str(host), WORLD_SIZE=str(hosts), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
            argv = [sys.executable, *command(host), *args]
            processes.append(subprocess.Popen(argv, cwd=folder, env=environ, start_new_session=True))
        yield processes
    finally:
        for process in processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def exit_codes(processes):
    return [process.wait(200) for process in processes]


def saved_steps(folder):
    return [read_checkpoint_metadata(path).step for path in list_checkpoints(folder / "run" / "checkpoints")]


def assert_resumes_exactly(folder, strategy):
    options = {"steps": STEPS, "batch": 12, "workers": 2, "strategy": strategy}
    (step,) = saved_steps(folder)
    forward_passes = int((folder / "calls").read_text())
    assert forward_passes - 1 <= step <= forward_passes < STEPS  # fsdp makes one more before its first step
    resumed = gt.train(TASK, out=folder / "run", resume=True, **options)
    whole = gt.train(TASK, **options)
    assert resumed.resumed_from == step
    assert resumed.quality.losses == whole.quality.losses
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "strategy", "loader_workers"),
    [
        pytest.param("group SIGUSR1", "fsdp", "0", marks=pytest.mark.slow),
        slow("all SIGTERM", "ddp", "1"),  # in CI, Slurm signals all processes; see test_cluster_page.py
        ("rank SIGTERM", "parameter_server", "0"),
    ],
)
def test_a_signal_saves_a_checkpoint_that_resumes_exactly(tmp_path, fault, strategy, loader_workers):
    args = ["--workers", "2", "--strategy", strategy]
    with start_hosts(tmp_path, fault, *args, LOADER_WORKERS=loader_workers) as processes:
        assert exit_codes(processes) == [75]
    assert_resumes_exactly(tmp_path, strategy)


def signalling_task(marker, signum=signal.SIGUSR1, pid=None):
    """In its third step, it signals `pid` or its own process, once, and waits for the request to arrive."""

    def after_step(model, step):
        if step >= 2 and not marker.exists():
            with suppress(FileExistsError):  # another worker was faster
                marker.touch(exist_ok=False)
                os.kill(pid or os.getpid(), signum)
        if marker.exists() and not marker.with_name("resumed").exists():
            time.sleep(0.3)

    return gt.Task(
        model=lambda: torch.nn.Linear(4, 1),
        train_data=list(torch.linspace(-1, 1, 64).view(16, 4)),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9),
        after_step=after_step,
    )


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [slow("ddp"), "local_sgd:period=8"])
def test_a_signal_saves_a_simulated_run(tmp_path, strategy):
    task = signalling_task(tmp_path / "signalled")
    options = {"strategy": strategy, "steps": 20, "batch": 4, "workers": 2, "engine": "simulated"}
    handler = signal.getsignal(signal.SIGUSR1)
    with pytest.raises(PreemptedError) as preempted:
        gt.train(task, out=tmp_path / "run", **options)
    assert signal.getsignal(signal.SIGUSR1) == handler
    (tmp_path / "resumed").touch()
    resumed = gt.train(task, out=tmp_path / "run", resume=True, **options)
    assert resumed.resumed_from == preempted.value.step >= 3
    whole = gt.train(task, **options)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    "engine",
    [
        "simulated",
        pytest.param("real", marks=[pytest.mark.multi, pytest.mark.extended]),
        pytest.param("emulated", marks=[pytest.mark.emu, pytest.mark.slow]),
    ],
)
def test_ctrl_c_saves_a_checkpoint_that_resumes_exactly(tmp_path, engine):
    task = signalling_task(tmp_path / "signalled", signal.SIGINT, os.getpid())
    options = {"steps": STEPS, "batch": 4, "workers": 2, "engine": engine}
    if engine != "real":
        options["cluster"] = "ethernet-1g"
    with pytest.raises(KeyboardInterrupt):
        gt.train(task, out=tmp_path / "run", **options)
    (tmp_path / "resumed").touch()
    resumed = gt.train(task, out=tmp_path / "run", resume=True, **options)
    assert 3 <= resumed.resumed_from < STEPS
    whole = gt.train(task, **options)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("can_save", [True, False])
def test_ctrl_c_stops_at_once_the_second_time_or_with_nothing_to_save(can_save):
    num_survived = 0
    with pytest.raises(KeyboardInterrupt), save_on_signals(lambda signum: can_save):
        for _ in range(2):
            signal.raise_signal(signal.SIGINT)
            num_survived += 1
            time.sleep(0.2)  # signals in quick succession count as one
    assert num_survived == int(can_save)


def test_a_signal_that_the_launcher_repeats_does_not_cancel_the_checkpoint():
    requests = []

    def request_save(signum):
        requests.append(signum)
        return True

    with raise_on_signals(), save_on_signals(request_save):
        signal.raise_signal(signal.SIGTERM)
        time.sleep(1.1)  # a collective delays the handler
        signal.raise_signal(signal.SIGTERM)
    assert requests == [signal.SIGTERM]


@pytest.mark.multi
@pytest.mark.extended
def test_a_signal_saves_every_model_in_training_and_begins_no_other(tmp_path):
    tasks = dict.fromkeys("abc", signalling_task(tmp_path / "signalled"))
    options = {"steps": 100, "batch": 4, "workers": 2, "out": tmp_path / "run", "resume": True}
    with pytest.raises(PreemptedError):
        gt.train_many(tasks, **options)
    (tmp_path / "resumed").touch()
    resumed = gt.train_many(tasks, **options, engine="simulated").results
    assert resumed["a"].resumed_from and not resumed["c"].resumed_from
    for name in "ab":
        torch.testing.assert_close(resumed[name].model.state_dict(), resumed["c"].model.state_dict())


def layered_task(marker, signum):
    """Like `signalling_task`, but without `after_step`, which layer groups cannot run."""
    pid = os.getpid()

    def lr_factor(step):
        if step == 2:
            with suppress(FileExistsError):
                marker.touch(exist_ok=False)
                os.kill(pid, signum)
        if step >= 2 and not marker.with_name("resumed").exists():
            time.sleep(0.3)
        return 1.0

    return gt.Task(
        model=lambda: torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)),
        train_data=list(torch.linspace(-1, 1, 64).view(16, 4)),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9),
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lr_factor),
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("engine", "layer_groups", "signum"),
    [
        ("simulated", None, signal.SIGINT),
        slow("simulated", 2, signal.SIGTERM),
        pytest.param("real", 2, signal.SIGTERM, marks=pytest.mark.multi),
    ],
)
def test_a_signal_saves_several_models_that_are_simulated_or_in_layer_groups(tmp_path, engine, layer_groups, signum):
    task = layered_task(tmp_path / "signalled", signum)
    tasks = dict.fromkeys("abc", task)
    simulated = {"engine": "simulated", "cluster": "dgx-a100"}
    options = {"steps": 20, "batch": 4, "workers": 2, "layer_groups": layer_groups, "out": tmp_path / "run"}
    with pytest.raises(KeyboardInterrupt if signum == signal.SIGINT else PreemptedError):
        gt.train_many(tasks, **options, **(simulated if engine == "simulated" else {}))
    (tmp_path / "resumed").touch()
    resumed = gt.train_many(tasks, **options, **simulated, resume=True).results
    saved = [name for name, result in resumed.items() if result.resumed_from in range(1, 20)]
    assert saved == (["a", "b", "c"] if layer_groups else ["a", "b"])
    whole = gt.train(task, steps=20, batch=4, **simulated)
    for result in resumed.values():
        torch.testing.assert_close(result.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.multi
@pytest.mark.slow
@pytest.mark.parametrize(("fault", "code"), [("rank SIGTERM", 75), ("rank SIGINT", 130)])
def test_a_signal_to_the_second_host_saves_on_both(tmp_path, fault, code):
    with start_hosts(tmp_path, fault, "--strategy", "diloco:period=20", hosts=2) as processes:
        assert exit_codes(processes) == [code, code]
    assert_resumes_exactly(tmp_path, "diloco:period=20")


@pytest.mark.multi
@pytest.mark.slow
def test_a_hung_worker_does_not_hold_up_a_preempted_run(tmp_path):
    with start_hosts(tmp_path, "hang SIGTERM", "--workers", "2") as processes:
        assert exit_codes(processes) == [75]
    assert saved_steps(tmp_path) == []


@pytest.mark.multi
@pytest.mark.extended
def test_ctrl_c_interrupts_a_preempted_run(tmp_path):
    with start_hosts(tmp_path, "hang SIGUSR1", "--workers", "2") as (process,):
        while not (tmp_path / "hanging").exists():
            assert process.poll() is None
            time.sleep(0.1)
        time.sleep(3)  # signals in quick succession count as one
        process.send_signal(signal.SIGINT)
        assert exit_codes([process]) == [130]


@pytest.mark.multi
@pytest.mark.slow  # CI kills a worker in tests/faults/test_chaos.py
def test_torchrun_restarts_both_hosts_after_a_worker_is_killed(tmp_path):
    port = free_port()

    def torchrun(host):
        launch = f"--nnodes 2 --node-rank {host} --master-addr 127.0.0.1 --master-port {port} --max-restarts 1"
        return ["-m", "torch.distributed.run", *launch.split(), *TRAIN]

    args = ["--resume", "--checkpoint-every", "2"]
    with start_hosts(tmp_path, "rank SIGKILL", *args, hosts=2, command=torchrun, STEP_SECONDS="0") as processes:
        assert exit_codes(processes) == [0, 0]
    assert (tmp_path / "injected").exists()
    assert saved_steps(tmp_path) == [STEPS - 2, STEPS]


@pytest.mark.extended
@pytest.mark.multi
def test_checkpoints_by_elapsed_time_change_no_result(tmp_path, monkeypatch):
    options = {"steps": 6, "batch": 12, "workers": 2}
    rarely = gt.train(TASK, out=tmp_path / "rare" / "run", checkpoint_every="1 h", **options)
    assert saved_steps(tmp_path / "rare") == [6]
    monkeypatch.setenv("FAULT", "none SIGTERM")  # only slows the steps down
    monkeypatch.chdir(tmp_path)
    often = gt.train(TASK, out=tmp_path / "run", checkpoint_every="10 ms", **options)
    assert len(saved_steps(tmp_path)) == 2
    assert often.quality.losses == rarely.quality.losses


@pytest.mark.parametrize(("interval", "engine"), [("soon", "real"), ("0 s", "real"), ("1 min", "simulated")])
def test_an_unusable_checkpoint_interval_is_rejected(tmp_path, interval, engine):
    with pytest.raises(ConfigurationError) as caught:
        gt.train("digits", steps=2, out=tmp_path, checkpoint_every=interval, engine=engine)
    assert caught.value.options[0].name == "checkpoint_every"
