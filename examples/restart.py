"""Kill rank 1 once, in step 12, and resume from the latest checkpoint.

Uses only PyTorch: `torchrun --nproc-per-node 4 --max-restarts 1 examples/restart.py /tmp/model.pt`.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def main(saved: Path) -> None:
    dist.init_process_group("gloo")
    rank, first_time = dist.get_rank(), os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0"
    torch.manual_seed(0)
    model = nn.Linear(64, 10)
    begin = 0
    if saved.exists():
        state = torch.load(saved)
        model.load_state_dict(state["model"])
        begin = state["step"]
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    if rank == 0:
        print(f"begins with step {begin}")
    for step in range(begin, 20):
        data = torch.Generator().manual_seed(100 * step + rank)
        inputs, targets = torch.randn(32, 64, generator=data), torch.randint(0, 10, (32,), generator=data)
        loss = nn.functional.cross_entropy(ddp(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        if rank == 1 and step == 12 and first_time:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
        if rank == 0 and step % 5 == 4:
            print(f"step {step + 1:2d}  loss {loss.item():.3f}")
            part = saved.with_suffix(".part")
            torch.save({"model": model.state_dict(), "step": step + 1}, part)
            part.rename(saved)
    if rank == 0:
        saved.unlink()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
