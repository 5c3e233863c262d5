"""The goodput of elastic jobs' transport, against one TCP stream and against the direct links that it replaced.

Two nodes send to each other at once. `--input` is a checkout of commit b3f984b3, the source of the old transport.
"""

from __future__ import annotations

import multiprocessing
import runpy
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.common.results import Header, Outputs
from benchmarks.common.wan import ROUTER, ROUTER_ADDRESS, Wan
from geartrain.network.client import Client
from geartrain.network.invite import Invite
from geartrain.pool.server import serve

NODES = ("a", "b")
TIMEOUT_SECONDS = 600

Exchange = Callable[[bytearray], None]
"""Sends its argument to the other node, and receives as many bytes."""


@dataclass(frozen=True)
class Route:
    """The path between the two nodes. The server is in its middle, so each node's link has half the delay and loss."""

    label: str
    megabytes: float
    repeats: int
    target: str = ""
    mbit: float | None = None
    round_trip: float = 0.0
    loss: float = 0.0


ROUTES = (
    Route("2 Mbit/s, 80 ms", 1, 3, mbit=2, round_trip=0.08),
    Route("100 Mbit/s, 80 ms", 32, 5, "0.8", mbit=100, round_trip=0.08),
    Route("100 Mbit/s, 80 ms, 0.1 % loss", 12, 5, "4", mbit=100, round_trip=0.08, loss=0.001),
    Route("unshaped", 64, 9, "0.5"),
)


@contextmanager
def _nats(invite: Invite, rank: int) -> Iterator[Exchange]:
    with (
        closing(Client(invite, NODES[rank], "worker")) as client,
        closing(client.channel("benchmark", NODES)) as channel,
    ):

        def exchange(data: bytearray) -> None:
            channel.send(1 - rank, 0, memoryview(data))
            channel.receive(1 - rank, 0, len(data)).result()

        yield exchange


@contextmanager
def _tcp(listener: socket.socket, rank: int) -> Iterator[Exchange]:
    connection = listener.accept()[0] if rank == 0 else socket.create_connection(listener.getsockname())
    with connection, connection.makefile("rb") as reader, ThreadPoolExecutor(1) as executor:

        def exchange(data: bytearray) -> None:
            executor.submit(connection.sendall, data)
            assert len(reader.read(len(data))) == len(data)

        yield exchange


@contextmanager
def _old_links(module: dict, listener: socket.socket, rank: int) -> Iterator[Exchange]:
    import torch

    with closing(module["Links"]()) as links:
        links.connect(bytes(16), rank, [module["Endpoint"](*listener.getsockname())] * 2, listener)

        def exchange(data: bytearray) -> None:
            links.send(1 - rank, 0, torch.frombuffer(data, dtype=torch.uint8))
            links.receive(1 - rank, 0).result()

        yield exchange


def _measure(wan: Wan, transport: Callable[[int], AbstractContextManager[Exchange]], size: int, repeats: int) -> float:
    """Return the Mbit/s in each direction of the median exchange, after one to warm up."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(len(NODES) + 1, timeout=TIMEOUT_SECONDS)

    def run_node(rank: int) -> None:
        wan.enter(NODES[rank])
        data = bytearray(b"x" * size)
        with transport(rank) as exchange:
            for _ in range(1 + repeats):
                exchange(data)
                barrier.wait()

    processes = [context.Process(target=run_node, args=(rank,), daemon=True) for rank in range(len(NODES))]
    for process in processes:
        process.start()
    barrier.wait()
    seconds = []
    for _ in range(repeats):
        start = time.monotonic()
        barrier.wait()
        seconds.append(time.monotonic() - start)
    for process in processes:
        process.join()
    return size * 8 / 1e6 / statistics.median(seconds)


def goodput(checkout: Path, quick: bool) -> Outputs:
    yield Header("link", "message", "NATS, Mbit/s", "baseline", "baseline, Mbit/s", "ratio", "target")
    for route in ROUTES:
        size = round(route.megabytes * (1e5 if quick else 1e6))
        repeats = 1 if quick else route.repeats
        if route.mbit is None:
            name = "the old transport"
            baseline = partial(_old_links, runpy.run_path(str(checkout / "geartrain/engines/real/quorum/links.py")))
        else:
            name = "one TCP stream"
            baseline = _tcp
        with Wan() as wan, tempfile.TemporaryDirectory() as folder:
            for node in NODES:
                wan.add(node, delay=route.round_trip / 4, loss=route.loss / 2, mbit=route.mbit)
            with wan.call(ROUTER, partial(serve, f"{ROUTER_ADDRESS}:0", folder)) as server:
                ours = _measure(wan, partial(_nats, server.invite), size, repeats)
            with wan.call(NODES[0], partial(socket.create_server, (wan.address(NODES[0]), 0))) as listener:
                other = _measure(wan, partial(baseline, listener), size, repeats)
        yield (
            route.label,
            f"{size / 1e6:g} MB",
            f"{ours:.1f}",
            name,
            f"{other:.1f}",
            f"{ours / other:.2f}",
            route.target,
        )
