"""`geartrain run --nodes`, with a pool of real processes. torchrun on one disk is the reference."""

import json
import shutil
import signal
import sys
from pathlib import Path

import pytest
import torch

from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from tests.pool.machines import PATIENCE, Machines
from tests.runtime.launch.forked_programs import run_forked_torchrun
from tests.tiers import slow

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(400)]

PROGRAM = Path(__file__).with_name("resumable_program.py")

ATTACHED = """
import sys, torch, geartrain as gt
from torch.utils.data import DataLoader, TensorDataset

if "own group" in sys.argv:
    torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(torch.randn(32, 4), torch.randn(32, 1)), batch_size=8)
for inputs, targets in gt.attach(model, optimizer, strategy="ddp").shard(loader):
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs), targets).backward()
    optimizer.step()
if torch.distributed.get_rank() == 0:
    torch.save(model.state_dict(), "weights")
"""

OPTIONAL_FILES = """
import os, torch

lr = float(open("lr.txt").read()) if os.path.exists("lr.txt") else 1.0
if not os.path.exists("download.bin"):
    open("download.bin", "w").close()
torch.distributed.init_process_group("gloo")
weight = torch.zeros(1)
weight.grad = torch.ones(1)
torch.optim.SGD([weight], lr=lr).step()
open(f"weight-{os.environ['RANK']}", "w").write(str(weight.item()))
"""


@pytest.fixture(scope="module")
def pool(tmp_path_factory):
    with Machines(tmp_path_factory.mktemp("programs")) as machines:
        machines.add("main", "guest", "--address", "127.0.0.1")
        machines.pc1 = machines.add("main", "pc1", "--launch")
        yield machines


@pytest.fixture
def project(pool):
    shutil.rmtree(pool.folder("main"))
    shutil.copy(PROGRAM, pool.folder("main") / "train.py")
    return pool.folder("main")


def torchrun(folder, script, *arguments):
    done = run_forked_torchrun(script, arguments, folder, timeout=PATIENCE, **LOOPBACK_ENV)
    assert done.returncode == 0, done.stderr


def test_a_program_survives_a_kill_resumes_and_equals_torchrun(pool, project, tmp_path):
    (project / ".gitignore").write_text("state/\nprivate.csv\n")
    (project / "private.csv").write_text("stays here")

    first = pool.run("main", "run", "--nodes", 2, "train.py", "--steps", 4, "--kill-at", 2)
    assert "the process on pc1 was killed" in first.output and "first step: 2" in first.output
    assert "pc1 failed earlier: its process was killed" in pool.run("main", "status").output
    second = pool.run("main", "run", "--nodes", 2, "train.py", "--steps", 6)
    assert "first step: 4" in second.output and "before the job" not in first.output + second.output

    torchrun(tmp_path, PROGRAM, "--steps=6")
    for name in ("model", "generator-1"):
        actual, expected = (torch.load(folder / "state" / name) for folder in (project, tmp_path))
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    main, other = (json.loads((project / f"report-{rank}.json").read_text()) for rank in range(2))
    assert "pc1-pool" in other["folder"] and "private.csv" not in other["files"]
    assert main["random"] != other["random"]


@pytest.mark.parametrize("group", [slow("own group"), "no group"])
def test_an_attached_script_equals_torchrun(pool, project, tmp_path, group):
    (project / "attached.py").write_text(ATTACHED)
    pool.run("main", "run", "--nodes", 2, "attached.py", group)
    torchrun(tmp_path, project / "attached.py", group)
    torch.testing.assert_close(torch.load(project / "weights"), torch.load(tmp_path / "weights"), rtol=0, atol=0)


def test_a_rank_that_misses_an_ignored_file_does_not_train_without_it(pool, project):
    files = {"optional.py": OPTIONAL_FILES, ".gitignore": "*.txt\n*.bin\n", "lr.txt": "0.5", "download.bin": ""}
    for name, text in files.items():
        (project / name).write_text(text)
    output = pool.run("main", "run", "--nodes", 2, "optional.py", code=1).output
    assert "pc1 has looked for lr.txt, which" in output and "`geartrain run --include lr.txt`" in output
    assert not (project / "weight-1").exists()

    pool.run("main", "run", "--nodes", 2, "--include", "lr.txt", "optional.py")
    assert (project / "weight-1").read_text() == "-0.5"


def test_a_silent_machine_counts_as_lost(pool, project):
    (project / "idle.py").write_text("import time\ntime.sleep(300)")
    command = pool.start("main", "run", "--nodes", 2, "idle.py").wait_for("running on")
    pool.pc1.process.send_signal(signal.SIGSTOP)
    try:
        command.wait_for("pc1 does not answer")
    finally:
        pool.pc1.process.send_signal(signal.SIGCONT)
        command.process.send_signal(signal.SIGINT)
        command.process.wait(PATIENCE)


def test_the_error_of_another_rank_is_shown(pool, project):
    command = pool.run("main", "run", "--nodes", 2, "train.py", "--steps", 4, "--fail-at", 1, code=1)
    assert "pc1 failed: ValueError: a bad sample" in command.output


def test_a_rank_that_fails_last_fails_the_job(pool, project):
    (project / "late.py").write_text(
        "import os, sys, time\nrank = int(os.environ['RANK'])\ntime.sleep(rank)\nsys.exit(rank)"
    )
    assert "pc1 failed: exit code 1" in pool.run("main", "run", "--nodes", 2, "late.py", code=1).output


def test_a_script_without_a_group_is_stopped(pool, project):
    (project / "alone.py").write_text("import torch\ntorch.optim.SGD([torch.ones(1)]).step()\nopen('trained', 'w')")
    command = pool.run("main", "run", "--nodes", 2, "alone.py", code=1)
    assert "trains without having called `init_process_group`" in command.output
    assert not (project / "trained").exists()


def test_a_second_program_in_one_command_is_refused(pool, project):
    (project / "group.py").write_text("import torch\ntorch.distributed.init_process_group('gloo')")
    twice = f"{sys.executable} group.py && {sys.executable} group.py"
    command = pool.run("main", "run", "--nodes", 1, "sh", "-c", twice, code=1)
    assert "only one process of each rank can call init_process_group" in command.output


def test_a_machine_without_launch_is_left_out(pool, project):
    command = pool.start("main", "run", "--nodes", 4, "train.py").wait_for("waiting for 2 more machine")
    command.process.terminate()
    command.process.wait(PATIENCE)
    assert "guest cannot take part, because a program for torchrun unpickles" in command.output
    assert "lets guest run code on all the other machines" in command.output


def test_a_job_that_needs_a_machine_without_launch_is_refused(pool, project):
    output = pool.run("main", "run", "--nodes", 3, "train.py", code=2).output
    assert output.count("guest cannot take part") == 1 and "waiting" not in output
    assert "to pc1; `geartrain run --nodes 3 --dry-run` lists them" in output
