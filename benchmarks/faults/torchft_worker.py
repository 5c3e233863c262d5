"""A host of a `QuorumJob` that trains the task of `quorum_worker.py` with torchft's own `Manager` and DiLoCo."""

import itertools
import socket
import time
from datetime import timedelta

import torch
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

from benchmarks.faults.quorum_worker import begin, build_model, log_step, loss
from geartrain.runtime.launch.loopback import create_server_store
from geartrain.runtime.quorum.links import SILENCE_SECONDS

# As long as we wait for a silent peer. With torchft's default of a minute, each freeze could cost that.
TIMEOUT = timedelta(seconds=SILENCE_SECONDS)


def train(lighthouse: str, width: int, period: int, step_seconds: float) -> None:
    torch.manual_seed(0)
    model = build_model(width)
    torch.seed()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    outer_optimizer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    address = socket.gethostbyname(socket.gethostname())
    store = create_server_store(address)
    manager = Manager(
        ProcessGroupGloo(TIMEOUT),
        model.load_state_dict,  # like ours, a host that joins keeps its inner optimizer; DiLoCo adds its own state
        model.state_dict,
        min_replica_size=1,
        use_async_quorum=False,
        timeout=TIMEOUT,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        hostname=address,
        init_sync=False,
    )
    with DiLoCo(manager, [model], optimizer, outer_optimizer, period, pin_memory=False, use_bucketization=True):
        for count in itertools.count(1):
            inputs = torch.randn(32, 6)
            optimizer.zero_grad()
            loss(model, [inputs, inputs.flip(1)]).backward()
            optimizer.step()
            time.sleep(step_seconds)
            log_step(manager.current_step() * period + count % period)  # it goes back if a round is discarded


if __name__ == "__main__":
    options = begin()
    train(options["lighthouse"], options["width"], options["period"], options["step_seconds"])
