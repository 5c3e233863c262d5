"""A hang, or a crash of some ranks, is traced to the branch that only they took."""

import re
import runpy
import sys
from contextlib import suppress

import pytest

import geartrain as gt
from geartrain.common.errors import RunError
from geartrain.user_scripts.failures.branches import describe_branches, record_jumps

# `wait()` stands for the collective in which a rank gets stuck. `call` stands for a framework that calls a hook.
PROGRAMS = {
    "guard": ("if rank == 0:\n  wait()\nwait()", [(0, 1, 2)]),
    "last in a loop": ("for i in range(3):\n  if rank == 1 and i == 1:\n    x = 1\nwait()", [(1, 2, 3)]),
    "last in a function": ("def f():\n  if rank == 0:\n    x = 1\nf()\nwait()", [(0, 2, 3)]),
    "else": ("if rank == 1:\n  x = 1\nelse:\n  x = 2\nwait()", [(1, 1, 2)]),
    "handler": ("try:\n  1 / rank\n  x = 1\nexcept ZeroDivisionError:\n  x = 2\nwait()", [(1, 2, 3)]),
    "hook": ("def hook():\n  x = 1\ncall(hook, rank == 0)\nwait()", [(0, 1, 2)]),
    "call in a guard": ("def f():\n  x = 1\nif rank == 0:\n  f()\nx = 2\nwait()", [(0, 3, 4)]),
    "only ahead": ("def f():\n  x = 1\ncall(wait, rank == 0)\nf()\nx = 2\nwait()", []),
    "unwinding": ("with suppress():\n  call(wait, rank == 0)\n  x = 1\nwait()", []),
    "latest": ("if rank:\n  x = 1\nif rank:\n  x = 2\nif rank:\n  wait()\nwait()", [(1, 3, 4), (1, 5, 6)]),
}
LIBRARY = "def wait():\n  sys.settrace(None)\n  raise InterruptedError\ndef call(f, is_due):\n  is_due and f()"


def parse_branches(text):
    """Return the rank and the two line numbers of each branch."""
    found = re.findall(r"branch: +only rank (\d+) .*\n +(\d+) \|.*\n +(\d+) \|", text)
    return [tuple(map(int, numbers)) for numbers in found]


@pytest.mark.parametrize(("text", "expected"), PROGRAMS.values(), ids=PROGRAMS)
def test_branches_are_told_from_progress(tmp_path, text, expected):
    (tmp_path / "program.py").write_text(text)
    folder = tmp_path / "jumps"
    folder.mkdir()
    library = {"sys": sys, "suppress": suppress}
    exec(LIBRARY, library)
    for rank in range(2):
        record_jumps(folder, rank)
        with suppress(InterruptedError):
            runpy.run_path(str(tmp_path / "program.py"), {**library, "rank": rank})
    assert parse_branches("\n".join(describe_branches(folder))) == expected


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
def test_state_that_one_rank_sets_up_is_found_without_a_false_race(workdir):
    (workdir / "train.py").write_text(LIGHTNING)
    report = gt.check_script("train.py", workers=2)
    assert parse_branches(report.error) == [(0, 6, 7)]
    assert not report.findings, report
