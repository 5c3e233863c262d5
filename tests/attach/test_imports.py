"""`attach` loads only a small part of the training library."""

import json
import subprocess
import sys
from pathlib import Path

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
