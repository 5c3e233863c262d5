"""Tests that interrupts and exits in user code give a message and the right exit code."""

import os
import signal
import subprocess
import sys
import time

import pytest

from geartrain.cli.main import main
from tests.printed_text import unwrapped

COMMAND = ("compare", "--task", "own.py:Own", "--strategies", "ddp", "--workers", "2")
FILE = """
import os, sys, threading
from geartrain.tasks.digits import Digits

class Own(Digits):
    name = "own"

    def build_model(self, seed):
        {in_model}
        return super().build_model(seed)

    def batches(self, rank, num_workers, batch, seed):
        if threading.current_thread() is not threading.main_thread():
            {in_rank}
        return super().batches(rank, num_workers, batch, seed)

{on_import}
"""


def compare(workdir, capsys, **lines):
    """Run `compare` on a task with the given lines injected. Return the exit code, stdout and stderr."""
    text = FILE.format(**{"in_model": "pass", "in_rank": "pass", "on_import": "", **lines})
    (workdir / "own.py").write_text(text)
    with pytest.raises(SystemExit) as ended:
        main([*COMMAND, "--cluster", "ethernet-1g", "--steps", "2"])
    return ended.value.code, *map(unwrapped, capsys.readouterr())


@pytest.mark.parametrize("leave", ["sys.exit()", "os._exit(0)"])
def test_exit_during_task_import_is_reported(leave, workdir, capsys):
    code, _, err = compare(workdir, capsys, on_import=leave)
    assert code == 2
    assert "'own.py' cannot be imported: it exits with status 0" in err


@pytest.mark.parametrize("leave", ["sys.exit()", "os._exit(0)"])
def test_exit_during_grid_setup_is_reported(leave, workdir, capsys):
    code, _, err = compare(workdir, capsys, in_model=leave)
    assert code == 2
    assert "ended by an exit with status 0" in err and f"own.py:9 in build_model: {leave}" in err


@pytest.mark.parametrize("leave", ["sys.exit()", "os._exit(0)"])
def test_exit_in_simulated_rank_is_reported(leave, workdir, capsys):
    code, out, _ = compare(workdir, capsys, in_rank=leave)
    assert code == 1
    assert "(worker) exited early, with exit status 0; a rank must return from its program" in out


def test_ctrl_c_while_a_class_is_created(monkeypatch):
    class Field:
        def __set_name__(self, owner, name):
            raise KeyboardInterrupt

    monkeypatch.setattr("geartrain.cli.app.make_app", lambda _: lambda *_, **__: type("Record", (), {"a": Field()}))
    with pytest.raises(SystemExit) as caught:
        main(["list"])
    assert caught.value.code == 130


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("seconds", [0.3, 1.5])
def test_ctrl_c_while_modules_are_loaded(seconds):
    ready = "import sys; print('ready', flush=True); from geartrain.cli.main import main; main(sys.argv[1:])"
    command = [sys.executable, "-c", ready, "compare", "--task", "digits", "--engine", "real", "--steps", "100000"]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    ) as program:
        assert program.stdout.readline() == "ready\n"
        time.sleep(seconds)
        os.killpg(program.pid, signal.SIGINT)
        try:
            _, err = program.communicate(timeout=60)
        except subprocess.TimeoutExpired:
            os.killpg(program.pid, signal.SIGKILL)  # or it would train beside all later tests
            raise
    # A shell shows both as 130. A fast machine has already started the first run, which then reports that it stopped.
    assert program.returncode in (-signal.SIGINT, 130), err
    assert "Traceback" not in err


@pytest.mark.parametrize(
    ("handler", "module", "expected"),
    [
        ("default_int_handler", "swallows", (-signal.SIGINT, "")),
        ("default_int_handler", "colorsys", (0, "saved\n")),
        ("SIG_IGN", "swallows", (0, "")),
    ],
)
def test_ctrl_c_ends_an_import_at_once_and_lets_later_work_be_saved(tmp_path, handler, module, expected):
    (tmp_path / "swallows.py").write_text("import signal\ntry: signal.raise_signal(signal.SIGINT)\nexcept: pass\n")
    program = f"""
import signal
from geartrain.cli.startup import import_at_startup

signal.signal(signal.SIGINT, signal.{handler})
import_at_startup("{module}")
try:
    signal.raise_signal(signal.SIGINT)
except KeyboardInterrupt:
    print("saved")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=20, cwd=tmp_path)
    assert (done.returncode, done.stdout) == expected, done.stderr
