"""Computes reference results on real gloo.

`python -m tests.simulator.simulated.references OUT` writes `OUT/<world size>/<rank>.pt`. Ranks are forked after all
imports, which dominate their run time.
"""

import faulthandler
import importlib
import os
import sys
import traceback
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from geartrain.common.torch_compat import SLOW_IMPORTS
from tests.runtime.launch.launching import free_port
from tests.simulator.simulated.run_cases import run_cases

SIZES = (2, 4)
IMPORTS = ("torch.distributed.fsdp", "torch.distributed.tensor.parallel", "torch.distributed.pipelining")
TIMEOUT = 110  # seconds per world size; several times the usual duration


def run_in_processes(size: int, body: Callable[[int], None]) -> None:
    """Fork `size` ranks with torchrun's variables and wait for them; SystemExit when one fails or hangs."""
    port = free_port()
    children = []
    for rank in range(size):
        child = os.fork()
        if child:
            children.append(child)
            continue
        code = 1
        try:
            faulthandler.dump_traceback_later(TIMEOUT, exit=True)
            local = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size}
            os.environ.update({name: str(value) for name, value in local.items()})
            os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
            body(rank)
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            flush_and_exit(code)
    failed = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    if any(failed):
        raise SystemExit(f"gloo with {size} ranks ended with {failed}")


def flush_and_exit(code: int) -> None:
    """Flush the output and exit immediately."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def save_results(folder: Path, rank: int) -> None:
    dist.init_process_group("gloo")
    torch.save(run_cases(), folder / f"{rank}.pt")
    dist.destroy_process_group()


def main(out: Path) -> None:
    for module in (*IMPORTS, *SLOW_IMPORTS):
        importlib.import_module(module)
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    for size in SIZES:
        (out / str(size)).mkdir(parents=True, exist_ok=True)
        run_in_processes(size, partial(save_results, out / str(size)))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
