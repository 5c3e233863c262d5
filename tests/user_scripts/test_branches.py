"""A hang, or a crash of some ranks, is traced to the branch that only they took."""

import re
import runpy
import sys
from contextlib import suppress

import pytest

import geartrain as gt
from geartrain.common.errors import RunError
from geartrain.user_scripts.failures.branches import describe_branches, record_path

# `wait()` stands for the collective in which a rank gets stuck, `send()` for one that returns, and `call` for a
# framework that calls a hook. The results are the rank and the lines of each branch.
HANGS = {
    "guard": ("if rank == 0:\n  wait()\nwait()", [(0, 1, 2)]),
    "last in a loop": ("for i in range(3):\n  if rank == 1 and i == 1:\n    x = 1\nwait()", [(1, 2, 3)]),
    "last in a function": ("def f():\n  if rank == 0:\n    x = 1\nf()\nwait()", [(0, 2, 3)]),
    "else": ("if rank == 1:\n  x = 1\nelse:\n  x = 2\nwait()", [(1, 1, 2)]),
    "handler": ("try:\n  1 / rank\n  x = 1\nexcept ZeroDivisionError:\n  x = 2\nwait()", [(1, 2, 3)]),
    "hook": ("def hook():\n  x = 1\ncall(hook, rank == 0)\nwait()", [(0, 1, 2)]),
    "call in a guard": ("def f():\n  x = 1\nif rank == 0:\n  f()\nx = 2\nwait()", [(0, 3, 4)]),
    "only ahead": ("def f():\n  x = 1\ncall(wait, rank == 0)\nf()\nx = 2\nwait()", []),
    "out of a with": ("with suppress():\n  call(wait, rank == 0)\n  x = 1\nwait()", []),
    "latest": ("if rank:\n  x = 1\nif rank:\n  x = 2\nif rank:\n  wait()\nwait()", [(1, 3, 4), (1, 5, 6)]),
    "skipped once": ("for i in range(2):\n  if i != rank * 9:\n    x = 1\n  x = 2\nwait()", [(0, 2)]),
    "printing": ("if rank:\n  log()\nif rank:\n  log()\n  x = 1\nwait()", [(1, 3, 4, 5)]),
    "communication": ("if rank:\n  x = 1\n  send()\nif rank:\n  x = 2\nwait()", [(1, 1, 2, 3)]),
    "printing before": ("for i in range(2):\n  call(wait, i > rank)\n  if rank:\n    log()\nsend()\nwait()", []),
}
# Rank 1 crashes in line 5.
CRASHES = {
    "set up by the other": ("x = 0\nif rank == 0:\n  x = 1\ntry:\n  1 / x\n  x = 2\nfinally:\n  wait()", [(0, 2, 3)]),
    "own branch": ("x = 1\nif rank == 1:\n  x = 0\nx += 0\n1 / x\nwait()", []),
}
LIBRARY = """
def wait():
    sys.settrace(None)
    raise InterruptedError
def call(f, is_due):
    is_due and f()
def log(): pass
def send(): pass
"""


def parse_branches(text):
    """Return the rank and the line numbers of each branch."""
    found = re.findall(r"branch: +only rank (\d+) .*((?:\n +\d+ \|.*)+)", text)
    return [(int(rank), *map(int, re.findall(r"(\d+) \|", lines))) for rank, lines in found]


def find_branches(folder, text, crashed_rank=None):
    path = folder / "program.py"
    path.write_text(text)
    (folder / "paths").mkdir()
    library = {"sys": sys, "suppress": suppress}
    exec(LIBRARY, library)
    for rank in range(2):
        record_path(folder / "paths", rank, library["log"], library["send"])
        with suppress(InterruptedError, ZeroDivisionError):
            runpy.run_path(str(path), {**library, "rank": rank})
        sys.settrace(None)
    traceback = [] if crashed_rank is None else [(str(path), 5, "<module>")]
    return parse_branches("\n".join(describe_branches(folder / "paths", crashed_rank, traceback)))


@pytest.mark.parametrize(("text", "expected"), HANGS.values(), ids=HANGS)
def test_branches_are_told_from_progress_and_printing(tmp_path, text, expected):
    assert find_branches(tmp_path, text) == expected


@pytest.mark.parametrize(("text", "expected"), CRASHES.values(), ids=CRASHES)
def test_crash_is_traced_only_to_code_that_the_rank_left_out(tmp_path, text, expected):
    assert find_branches(tmp_path, text, crashed_rank=1) == expected


LIGHTNING = """import lightning, torch
class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def prepare_data(self):
        self.rows = torch.ones(8, 4)
    def train_dataloader(self):
        return torch.utils.data.DataLoader(self.rows, 2)
    def training_step(self, batch):
        return self.layer(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())
lightning.Trainer(max_epochs=1, devices=2, logger=False).fit(Net())
"""


@pytest.mark.multi
@pytest.mark.extended
def test_hang_in_a_guarded_collective_shows_the_guard(workdir):
    (workdir / "train.py").write_text(
        "import torch, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "if dist.get_rank() == 1:\n"
        "    dist.all_reduce(torch.ones(1))\n"
        "dist.barrier()\n"
    )
    with pytest.raises(RunError) as caught:
        gt.simulate("train.py", workers=3)
    assert parse_branches(str(caught.value)) == [(1, 3, 4)]


@pytest.mark.multi
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_state_that_one_rank_sets_up_is_found_without_a_false_race(workdir):
    (workdir / "train.py").write_text(LIGHTNING)
    report = gt.check_script("train.py", workers=2)
    assert parse_branches(report.error) == [(0, 6, 7)]
    assert not report.findings, report
