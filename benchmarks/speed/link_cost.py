"""The CPU time of an all-reduce between two nodes, on a direct link, through the server, and under gloo."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch import Tensor

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from geartrain.network.client import Client
from geartrain.network.group import ChannelGroup
from geartrain.network.mailbox import Mailbox

BUCKET_BYTES = 3_000_000
NUM_BUCKETS = 13

_WARM_UP_STEPS = 4
_TIMEOUT_SECONDS = 120


def _all_reduce(route: str, rank: int, steps: int, invite: gt.Invite, server: int, folder: str, result: Tensor) -> None:
    """Write the CPU seconds per GB of this node and of the server into `result`."""
    with ExitStack() as stack:
        if route == "gloo":
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            dist.init_process_group("gloo", Path(folder, "store").as_uri(), rank=rank, world_size=2)
            group = dist.group.WORLD
        else:
            addresses = [f"{route}-0", f"{route}-1"]
            client = Client(invite, addresses[rank], "worker", has_direct_links=route == "direct")
            stack.enter_context(closing(client))
            group = ChannelGroup(stack.enter_context(closing(Mailbox(client.channel("cost", addresses)))), "cost")
        buckets = [torch.zeros(BUCKET_BYTES // 4) for _ in range(NUM_BUCKETS)]

        def seconds_after(count: int) -> Tensor:
            for _ in range(count):
                for work in [group.allreduce([bucket]) for bucket in buckets]:
                    work.wait()
            return torch.tensor([time.process_time(), sum(psutil.Process(server).cpu_times()[:2])])

        begin = seconds_after(_WARM_UP_STEPS)
        result.copy_((seconds_after(steps) - begin) / (steps * NUM_BUCKETS * BUCKET_BYTES / 1e9))


def cpu_seconds(quick: bool) -> Outputs:
    yield Header("route", "each node, CPU s per GB", "the server", "a node and the server, against gloo")
    with tempfile.TemporaryDirectory() as folder, gt.serve("127.0.0.1:0", Path(folder, "pool")) as server:
        totals = {}
        for route in ("gloo", "direct", "relay"):
            results = torch.zeros(2, 2).share_memory_()
            with ExitStack() as stack:
                nodes = []
                for rank in range(2):
                    arguments = (route, rank, 4 if quick else 25, server.invite, server.pid, folder, results[rank])
                    nodes.append(multiprocessing.get_context("fork").Process(target=_all_reduce, args=arguments))
                    nodes[-1].start()
                    stack.callback(nodes[-1].kill)
                for node in nodes:
                    node.join(_TIMEOUT_SECONDS)
                    if node.exitcode != 0:
                        raise RuntimeError(f"a node has failed or timed out with {route}")
            own, relayed = results.mean(dim=0).tolist()
            totals[route] = own + relayed
            yield route, f"{own:.1f}", f"{relayed:.1f}", f"{totals[route] / totals['gloo']:.1f}"
