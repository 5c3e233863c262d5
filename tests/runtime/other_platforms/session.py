"""Uses the main features and prints each outcome as JSON. It deliberately has no main guard."""

import importlib
import json
import os
import sys
from pathlib import Path

import torch

if os.environ.get("PRETEND_PLATFORM") == "windows":
    del sys.modules["torch._C._distributed_c10d"].HashStore

import geartrain as gt
from geartrain.common.errors import ConfigurationError


def import_all():
    root = Path(gt.__file__).parent
    for path in root.rglob("*.py"):
        parts = path.relative_to(root.parent).with_suffix("").parts
        if {"emulated", "integrations", "fork_server", "__main__", "__init__"}.isdisjoint(parts):
            importlib.import_module(".".join(parts))


def compare(strategies="ddp", **options):
    comparison = gt.compare(task="digits", strategies=strategies, workers=2, steps=2, **options)
    assert all(run["error"] is None and run["efficiency"] for run in comparison.records()), comparison


def attach():
    ctx = gt.init()
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gt.attach(model, optimizer, strategy=gt.DDP(), ctx=ctx):
        model(torch.ones(1, 2)).sum().backward()
        optimizer.step()


def join():
    """Train as a node with one worker. The test provides the server and a second node."""
    gt.train("digits", strategy="ddp:codec=int8", steps=6, join="job/invite", main=True, out="node", progress=True)


def use_host_gpu():
    """Do what makes later forks fail on a host with a GPU."""
    assert torch.cuda.is_available()
    torch.ones(1, requires_grad=True).sum().backward()


FEATURES = {
    "import": import_all,
    "host_gpu": use_host_gpu,
    "predict": lambda: gt.predict(task="digits", strategies="ddp", workers=2, cluster="ethernet-1g"),
    "compare": lambda: compare(cluster="ethernet-1g", jobs=1),
    "parallel_compare": lambda: compare(cluster="ethernet-1g", jobs=2),
    "real": lambda: compare("ddp,local_sgd,switchml,pipeline", engine="real", out="runs"),
    "train": lambda: gt.train("digits", workers=2, steps=2, out="trained", checkpoint_every=1),
    "emulate": lambda: compare(cluster="ethernet-1g", engine="emulated"),
    "attach": attach,
    "join": join,
    "join_from_loop": lambda: gt.init(join="job/invite"),
}
outcomes = {}
for feature in sys.argv[1:]:
    try:
        FEATURES[feature]()
        outcomes[feature] = "ok"
    except ConfigurationError as error:
        outcomes[feature] = str(error)
print(json.dumps(outcomes))
