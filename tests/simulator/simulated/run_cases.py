"""Runs the test cases on one rank of gloo."""

import traceback
from typing import Any

import torch
import torch.distributed as dist

from tests.simulator.simulated.collective_cases import CASES
from tests.simulator.simulated.programs import PROGRAMS
from tests.simulator.simulated.semantics import SEMANTICS

ALL_CASES = {**CASES, **PROGRAMS, **SEMANTICS}


def run_cases() -> dict[str, Any]:
    """Return the result or the traceback of each case, by name."""
    rank, size = dist.get_rank(), dist.get_world_size()
    results = {}
    for name, case in ALL_CASES.items():
        torch.manual_seed(0)
        try:
            results[name] = case(rank, size)
        except Exception:
            results[name] = traceback.format_exc()
    return results
