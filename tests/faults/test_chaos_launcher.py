"""The chaos test's launcher must tell a slow training from a hung one. Nodes and the clock are simulated here."""

from types import SimpleNamespace

import pytest

from benchmarks.faults import launcher

TIMEOUT = 6.0
LIMIT = TIMEOUT + launcher.HANG_SECONDS


@pytest.mark.parametrize(
    ("step_at", "hangs", "end"),
    [
        pytest.param(lambda second: second // 10, False, 300, id="slow"),
        pytest.param(lambda second: min(second, 100), True, 100 + LIMIT, id="stuck"),
        pytest.param(lambda second: second % 5, True, 4 + LIMIT, id="restarting"),
        pytest.param(lambda second: None, True, LIMIT, id="never started"),
    ],
)
def test_only_a_training_without_new_steps_hangs(step_at, hangs, end, tmp_path, monkeypatch):
    node = SimpleNamespace(name="node-0", exit_code=None, processes=list)
    training = launcher.Training([node], SimpleNamespace(path=tmp_path), "ddp", TIMEOUT, tmp_path)
    training._open_logs("run")
    now = 0

    def train_for_a_second(interval):
        nonlocal now
        now += 1
        if (step := step_at(now)) is not None:
            with open(tmp_path / "run/steps", "a") as file:
                file.write(f"{node.name} {step} {now}\n")
        if now == 300:
            node.exit_code = 0

    monkeypatch.setattr(launcher, "time", SimpleNamespace(monotonic=lambda: now, sleep=train_for_a_second))
    monkeypatch.setattr(launcher, "reap", lambda nodes: None)
    assert bool(training._wait_for_exit([node])) == hangs
    assert now == end
