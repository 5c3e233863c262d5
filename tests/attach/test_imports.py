"""`attach` loads only a small part of the training library, and that draws none of the script's random numbers."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

UPPER_HALF = {"papers", "cli", "compare", "auto", "reports", "simulator"}
MAX_LINES = 25_000

SCRIPT = """
import json
import sys

import torch

import geartrain as gt

ctx = gt.init()
for strategy in (gt.DiLoCo(period=2), gt.DDP(delay=1)):
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gt.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
        for inputs in job.shard(torch.utils.data.DataLoader(torch.ones(8, 4), 2)):
            optimizer.zero_grad()
            model(inputs).sum().backward()
            optimizer.step()

modules = sys.modules.copy()
print(json.dumps({name: module.__file__ for name, module in modules.items() if name.startswith("geartrain.")}))
"""


def test_attach_imports_few_lines_and_nothing_of_the_upper_half():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    files = json.loads(done.stdout.splitlines()[-1])  # in PyTorch 2.10, gloo prints too
    assert "geartrain.attach.attach" in files
    assert [name for name in files if name.split(".")[1] in UPPER_HALF] == []
    assert sum(Path(file).read_bytes().count(b"\n") for file in files.values()) <= MAX_LINES


IMPORTS_OF_A_NODE = """
import pkgutil
import random

import numpy as np
import torch


def random_states():
    _, key, position, *_ = np.random.get_state()
    return random.getstate(), key.tolist(), position, torch.get_rng_state().tolist()


before = random_states()
import geartrain as gt

for package in ("attach", "auto", "elastic", "network"):
    for module in pkgutil.walk_packages([f"{gt.__path__[0]}/{package}"], f"geartrain.{package}."):
        if module.name != "geartrain.elastic.status":  # only commands show that
            __import__(module.name)
            assert random_states() == before, module.name

model = torch.nn.PReLU()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gt.attach(model, optimizer):
    model(torch.ones(1)).backward()
    optimizer.step()
assert random_states() == before
"""


@pytest.mark.extended
def test_what_a_node_imports_draws_no_random_numbers():
    """Rich does, for example. The script has seeded its generators by then, and would shuffle in another way."""
    done = subprocess.run([sys.executable, "-c", IMPORTS_OF_A_NODE], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
