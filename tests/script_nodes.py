"""Runs training scripts as the nodes of an elastic job, in processes that share one import of their libraries."""

import multiprocessing
import os
import socket
import time
import traceback
from dataclasses import dataclass, field
from typing import Any

import cloudpickle
import torch

import geartrain as gt
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.runtime.launch.local_launcher import start_fork_server

TIMEOUT = 120


def is_extra_step():
    """Return whether the caller's loop is in an iteration that only verifies its node."""
    return any(loop.shield.is_extra for loop in ATTACHED_LOOPS.loops_of_this_thread())


def is_filler():
    """Return whether the caller's loop has no share, and so only repeats another node's row."""
    return any(loop.assigned_weight == 0 for loop in ATTACHED_LOOPS.loops_of_this_thread())


@dataclass
class ScriptNode:
    """One node's view of the test, and afterwards its outcome. The script calls `on_batch` before each forward pass."""

    index: int
    join_step: int | None
    may_join: Any
    seconds_per_sample: float = 0.004
    batches: list = field(default_factory=list)
    num_extra_batches: int = 0
    metrics: dict = field(default_factory=dict)
    result: Any = None
    error: str | None = None

    def on_batch(self, job, rows):
        if is_extra_step():
            self.num_extra_batches += 1
            return
        if not is_filler():
            self.batches.append(rows.tolist())
        time.sleep(self.seconds_per_sample * len(rows))
        if self.index == 0 and job.step == self.join_step and not self.may_join.is_set():
            self.may_join.set()
            node = gt.init().elastic
            while len(node.record.members) == 1 and not node.waiting_nodes():
                time.sleep(0.02)

    @property
    def rows(self):
        return [row for batch in self.batches for row in batch]


def with_two_workers_on_second_node(script):
    """Return a script for three processes, of which the last two form one launch."""
    return with_two_workers(script, first_index=1)


def with_two_workers(script, first_index):
    """Return a script for which the process `first_index` and the next one form one launch."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]

    def run(node):
        if node.index in (first_index, first_index + 1):
            rank = str(node.index - first_index)
            os.environ["GEARTRAIN_MAIN"] = str(int(first_index == 0))
            os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
            os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
        return script(node)

    return run


def _run_node(script, node, invite, folder, num_main_workers):
    os.environ["GEARTRAIN_JOIN"] = invite
    os.environ["GEARTRAIN_MAIN"] = str(int(node.index == 0))
    multiprocessing.set_start_method("fork", force=True)  # for data loaders, as in a script
    os.chdir(folder)
    torch.set_num_threads(1)
    if node.index >= num_main_workers and node.join_step is not None:
        node.may_join.wait()
    try:
        node.result = cloudpickle.loads(script)(node)
    except (Exception, SystemExit):
        node.error = traceback.format_exc()
        print(node.error, flush=True)
    node.may_join.set()
    node.may_join = None
    (folder / "outcome").write_bytes(cloudpickle.dumps(node))


def run_nodes(script, server, folder, *, join_step=7, count=2, may_fail=False, num_main_workers=1):
    """Call `script(node)` on each node. The first is the main node. Others start at `join_step`, or at once."""
    start_fork_server()
    context = multiprocessing.get_context("forkserver")
    may_join = context.Event()
    folders = [folder / f"node-{index}" for index in range(count)]
    processes = []
    nodes = {}
    try:
        for index, own_folder in enumerate(folders):
            own_folder.mkdir(exist_ok=True)
            (own_folder / "outcome").unlink(missing_ok=True)
            node = ScriptNode(index, join_step, may_join)
            arguments = (cloudpickle.dumps(script), node, str(server.invite_path), own_folder, num_main_workers)
            processes.append(context.Process(target=_run_node, args=arguments))
            processes[-1].start()
        deadline = time.monotonic() + TIMEOUT
        while len(nodes) < count:
            assert time.monotonic() < deadline, f"only the nodes {list(nodes)} have ended"
            time.sleep(0.05)
            for index, process in enumerate(processes):
                if index not in nodes and not process.is_alive():
                    nodes[index] = cloudpickle.loads((folders[index] / "outcome").read_bytes())
                    assert may_fail or nodes[index].error is None, nodes[index].error[-1200:]
    finally:
        for process in processes:
            process.kill()
            process.join()
    return [nodes[index] for index in range(count)]
