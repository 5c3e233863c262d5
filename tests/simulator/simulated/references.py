"""Computes reference results on real gloo.

`python -m tests.simulator.simulated.references OUT` writes `OUT/<world size>/<rank>.pt`. Ranks are forked after all
imports, which dominate their run time. Examples run the same way, and the output of rank r goes to `OUT/<world
size>/<example>.<r>.txt`.
"""

import faulthandler
import importlib
import os
import runpy
import sys
import traceback
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.runtime.launch.launching import free_port

ROOT = Path(__file__).parents[3]
EXAMPLES = ("ddp", "fsdp2", "tensor_parallel", "pipeline_1f1b")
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


def run_example(name: str, out: Path, rank: int) -> None:
    """Run an example as a rank, with its output in a file."""
    import torch.distributed as dist

    path = ROOT / "examples" / f"{name}.py"
    sys.argv[:] = [str(path)]
    sys.stdout = (out / f"{name}.{rank}.txt").open("w")  # never restored: the process exits with the example
    dist.destroy_process_group = lambda: flush_and_exit(0)  # the real one sometimes hangs on exited peers
    runpy.run_path(str(path), run_name="__main__")


def main(out: Path, names: Sequence[str]) -> None:
    import torch

    from geartrain.common.torch_compat import SLOW_IMPORTS
    from tests.simulator.simulated import run_cases

    for module in (*IMPORTS, *SLOW_IMPORTS):
        importlib.import_module(module)
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    for size in SIZES:
        (out / str(size)).mkdir(parents=True, exist_ok=True)
        run_in_processes(size, lambda _: run_cases.main(out / str(size), list(names)))  # noqa: B023
        for name in () if names else EXAMPLES:
            run_in_processes(size, lambda rank: run_example(name, out / str(size), rank))  # noqa: B023


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
