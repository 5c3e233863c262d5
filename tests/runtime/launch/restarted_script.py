"""A script that saves each step, and of which rank 1 is killed in every step but the last: FILE STEPS."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

path, steps = Path(sys.argv[1]), int(sys.argv[2])
dist.init_process_group("gloo")
step = torch.load(path)["step"] if path.exists() else 0
print("attempt", os.environ["TORCHELASTIC_RESTART_COUNT"], "begins with step", step)
dist.barrier()
if dist.get_rank() == 0:
    torch.save({"step": step + 1}, path)
dist.barrier()
if step + 1 < steps and dist.get_rank() == 1:
    os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
dist.destroy_process_group()
