"""A torchrun program that runs test cases: `run_cases.py OUT [--cuda] [NAME ...]`.

It runs on both gloo and the simulator, and writes its results to `OUT/<rank>.pt`. With `--cuda`, it uses a GPU first.
"""

import sys
import traceback
from pathlib import Path

import torch
import torch.distributed as dist

from tests.simulator.simulated.collective_cases import CASES
from tests.simulator.simulated.programs import PROGRAMS
from tests.simulator.simulated.semantics import SEMANTICS

ALL_CASES = {**CASES, **PROGRAMS, **SEMANTICS}


def main(out: Path, names: list[str]) -> None:
    if "--cuda" in names:
        names.remove("--cuda")
        torch.ones(2, device="cuda").sum().item()
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    results = {}
    for name in names or ALL_CASES:
        torch.manual_seed(0)
        try:
            results[name] = ALL_CASES[name](rank, size)
        except Exception:
            results[name] = traceback.format_exc()
    torch.save(results, out / f"{rank}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
