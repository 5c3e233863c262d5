"""hivemind as in its quick start: local steps, and averages in 16 bits. It is copied beside each script."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import hivemind
from torch.optim import Optimizer

STEPS_PER_AVERAGE = 16
"""More would be faster, but this already raises the fine-tune's loss by about 1 %, which is the limit for `auto`."""

MATCHMAKING_SECONDS = 3.0
"""The shortest that its documentation suggests. With the default of 15, it would average only a few times."""

_PEERS = Path("peers.json")


@contextmanager
def averaging(optimizer: Optimizer, *, rank: int, nodes: int, address: str, batch: int) -> Iterator[Optimizer]:
    """Yield the optimizer of a node with the IP address `address`. All nodes share the working folder and `batch`."""
    while rank > 0 and not _PEERS.exists():
        time.sleep(0.05)
    peers = json.loads(_PEERS.read_text()) if rank > 0 else []
    dht = hivemind.DHT(initial_peers=peers, host_maddrs=[f"/ip4/{address}/tcp/0"], start=True)
    if rank == 0:
        partial = _PEERS.with_suffix(".partial")
        partial.write_text(json.dumps([str(each) for each in dht.get_visible_maddrs()]))
        partial.rename(_PEERS)
    shared = hivemind.Optimizer(
        dht=dht,
        run_id="benchmark",
        optimizer=optimizer,
        batch_size_per_step=batch // nodes,
        target_batch_size=STEPS_PER_AVERAGE * batch,
        use_local_updates=True,
        matchmaking_time=MATCHMAKING_SECONDS,
        averaging_timeout=10.0,
        state_averaging_compression=hivemind.compression.Float16Compression(),
        verbose=True,
    )
    yield shared
    shared.shutdown()
    dht.shutdown()
