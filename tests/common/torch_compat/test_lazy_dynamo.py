"""PyTorch's compiler is loaded by what needs it alone, and until then nothing behaves otherwise."""

import subprocess
import sys

TRAINS = """
import sys
import torch
from torch import nn
from geartrain.common.torch_compat.lazy_dynamo import load_compiler_late

def train(kind):
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    update = getattr(torch.optim, kind)(model.parameters(), lr=0.1)
    for _ in range(3):
        model(torch.ones(2, 3)).square().sum().backward()
        update.step()
        update.zero_grad()
    return [parameter.tolist() for parameter in model.parameters()]

KINDS = ("SGD", "AdamW", "Adagrad", "RMSprop")
load_compiler_late()
load_compiler_late()
early = [train(kind) for kind in KINDS]
assert torch._dynamo.utils.get_optimize_ddp_mode() == "ddp_optimizer"
assert hasattr(torch, "_dynamo") and not hasattr(torch._dynamo, "__file__")
assert "torch._dynamo.utils" not in sys.modules
held = torch._dynamo
"""

LOADED = """
real = sys.modules["torch._dynamo"]
assert torch._dynamo is real is not held and held.graph_break is real.graph_break
assert held.utils is real.utils is sys.modules["torch._dynamo.utils"]
assert real.utils.get_optimize_ddp_mode() == "ddp_optimizer"
assert [train(kind) for kind in KINDS] == early
skipped = torch.optim.Optimizer.zero_grad.__wrapped__
assert skipped.__dynamo_disable is not skipped and skipped.__dynamo_disable._torchdynamo_disable
"""

USES = {
    "attribute": "torch._dynamo.config.suppress_errors = True\nassert real_config().suppress_errors",
    "assignment": "held.new = 1\nassert torch._dynamo.new == 1",
    "import of a part": "import torch._dynamo.config as config\nassert config is torch._dynamo.config is real_config()",
    "import of a name": "from torch._dynamo import graph_break\nassert graph_break is torch._dynamo.graph_break",
    "decorator": "assert torch._dynamo.disable(train)._torchdynamo_disable",
    "compile": "assert torch.compile(train, backend='eager')('SGD') == early[0]",
}


def test_optimizers_load_no_compiler_and_any_use_of_it_gives_all_of_it():
    """Each use in a process of its own, forked when nothing has been compiled yet."""
    program = f"""{TRAINS}
import os
real_config = lambda: sys.modules["torch._dynamo.config"]
children = {{}}
for name, use in {USES!r}.items():
    children[name] = os.fork()
    if not children[name]:
        try:
            exec(use + {LOADED!r})
            os._exit(0)
        except BaseException:
            sys.excepthook(*sys.exc_info())
            os._exit(1)
assert {{name: os.waitpid(child, 0)[1] for name, child in children.items()}} == dict.fromkeys(children, 0)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr
