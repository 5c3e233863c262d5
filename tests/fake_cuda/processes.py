"""Runs a function in processes that have fake GPUs. This is the entry point of the fixture.

The fake GPU computes on the CPU, and checks what the CPU cannot: device placement (`kernels`, `nccl`), the order of
streams (`streams`, `sanitizer`) and device memory (`memory`). Its queue takes time if a test sets
`kernels.flop_per_second` or calls `torch.cuda._sleep`. It has no sparse tensors or compiler.
"""

import gc
import importlib
import itertools
import multiprocessing.connection
import os
import pickle
import signal
import socket
import traceback
import warnings
from contextlib import ExitStack

import torch
import torch.distributed as dist

from geartrain.common.torch_compat import SLOW_IMPORTS
from geartrain.runtime.launch.loopback import LOOPBACK_ADDRESS, LOOPBACK_ENV, create_server_store
from tests.fake_cuda import driver, sanitizer

_PRELOADED_MODULES = (
    *SLOW_IMPORTS,
    "geartrain.trainer.train",
    "torch.distributed._tools",
    "torch.distributed.checkpoint",
)

_NODE_VARIABLE = "FAKE_CUDA_NODE"

_group_numbers = itertools.count()


class ProcessError(AssertionError):
    """A process with a fake GPU has raised an error or crashed."""


class StreamRaceError(AssertionError):
    """A process has used memory without waiting for another stream."""


def with_fake_gpu(function):
    """Return `function()` from a forked process with one fake GPU. Raises `ProcessError` or `StreamRaceError`."""
    (result,) = _run_processes(function, [{}], num_gpus=1)
    return result


def run_nodes_with_fake_gpus(function, invite, count=2):
    """Call `function(index)` in each node of an elastic job, of which 0 is the main node, and return their results."""
    environments = [
        {"GEARTRAIN_JOIN": invite, "GEARTRAIN_MAIN": str(int(index == 0)), _NODE_VARIABLE: str(index)}
        for index in range(count)
    ]
    return _run_processes(lambda: function(int(os.environ[_NODE_VARIABLE])), environments, num_gpus=1)


def launch_with_fake_gpus(function, ranks=2, *, gpus_per_node=None):
    """Call `function()` in forked processes that have a launcher's environment, and return each rank's result.

    Args:
        gpus_per_node: The number of ranks that share a host name. By default, all do.

    Raises:
        ProcessError: If a rank raises an error or crashes.
        StreamRaceError: If a rank has a race.
    """
    gpus_per_node = gpus_per_node or ranks
    store = create_server_store()
    environments = []
    for rank in range(ranks):
        environment = {
            **LOOPBACK_ENV,
            "RANK": str(rank),
            "WORLD_SIZE": str(ranks),
            "GROUP_RANK": str(rank // gpus_per_node),
            "LOCAL_RANK": str(rank % gpus_per_node),
            "LOCAL_WORLD_SIZE": str(gpus_per_node),
            "MASTER_ADDR": LOOPBACK_ADDRESS,
            "MASTER_PORT": str(store.port),
            "TORCHELASTIC_RUN_ID": "fake-cuda",
            "TORCHELASTIC_USE_AGENT_STORE": "True",
        }
        environments.append(environment)
    return _run_processes(function, environments, gpus_per_node)


def init_process_group(device="cuda"):
    """Create a launched rank's default group, as a user's script does: NCCL for "cuda", and gloo for "cpu"."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    store, rank, world_size = next(dist.rendezvous("env://"))
    store = dist.PrefixStore(f"group-{next(_group_numbers)}", store)  # an earlier group has left its addresses
    dist.init_process_group("nccl" if device == "cuda" else "gloo", store=store, rank=rank, world_size=world_size)


def _run_processes(function, environments, num_gpus):
    for name in _PRELOADED_MODULES:  # once, and before PyTorch is patched
        importlib.import_module(name)
    with ExitStack() as stack:
        ranks = {}
        for rank, environment in enumerate(environments):
            connection, child_connection = multiprocessing.Pipe()
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # the child does not use this process's threads
                pid = os.fork()
            if pid == 0:
                try:
                    connection.close()
                    child_connection.send_bytes(_run_child(function, environment, num_gpus))
                    child_connection.poll(None)  # other ranks may still need this one's sockets
                finally:
                    os._exit(0)  # never return to pytest
            stack.callback(_kill, pid)
            child_connection.close()
            ranks[stack.enter_context(connection)] = rank
        return _collect_results(ranks)


def _run_child(function, environment, num_gpus):
    """Return the pickled result, or the error for the parent to raise."""
    try:
        gc.freeze()  # garbage of earlier tests may own threads that a fork lacks
        torch.set_num_threads(1)
        os.environ.update(environment)
        node = int(environment.get("GROUP_RANK", 0))
        socket.gethostname = lambda: f"127.0.0.{node + 1}"
        driver.install(num_gpus)
        result = function()
        if sanitizer.races:
            result = StreamRaceError("\n".join(dict.fromkeys(sanitizer.races)))
        return pickle.dumps(result)
    except BaseException:
        return pickle.dumps(ProcessError(traceback.format_exc()))


def _collect_results(ranks):
    results = [None] * len(ranks)
    while ranks:
        for connection in multiprocessing.connection.wait(ranks):
            rank = ranks.pop(connection)
            try:
                results[rank] = pickle.loads(connection.recv_bytes())
            except EOFError:
                raise ProcessError(f"rank {rank} has crashed; see its output") from None
            if isinstance(results[rank], ProcessError | StreamRaceError):
                raise results[rank]
    return results


def _kill(pid):
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
