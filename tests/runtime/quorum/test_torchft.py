"""What keeps us from using more of torchft; see docs/decisions.md. If one of these fails, our own code may go."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from geartrain.runtime.launch.loopback import LOOPBACK_ADDRESS, LOOPBACK_ENV, create_server_store

pytestmark = pytest.mark.slow

LONG = timedelta(seconds=60)


def on_all(function, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


@pytest.fixture
def create_managers():
    """Return a function that takes the number of workers of each host, and returns a client of each host's manager."""
    coordination = pytest.importorskip("torchft.coordination")
    bind = f"{LOOPBACK_ADDRESS}:0"
    with ExitStack() as stack:

        def create(*sizes):
            lighthouse = coordination.LighthouseServer(bind, 1, join_timeout_ms=86_400_000, heartbeat_timeout_ms=1000)
            stack.callback(lighthouse.shutdown)
            address = f"http://{LOOPBACK_ADDRESS}:{lighthouse.address().rpartition(':')[2]}"
            clients = []
            for number, size in enumerate(sizes):
                interval = timedelta(seconds=0.1)
                server = coordination.ManagerServer(
                    str(number), address, LOOPBACK_ADDRESS, bind, "", size, interval, LONG, 0
                )
                stack.callback(server.shutdown)
                clients.append(coordination.ManagerClient(server.address(), LONG))
                coordination.LighthouseClient(address, LONG).heartbeat(str(number))  # before any host asks
            return clients

        yield create


def ask(client, step, timeout=LONG):
    return client._quorum(0, step, "", shrink_only=False, init_sync=True, commit_failures=0, timeout=timeout)


def test_hosts_decide_differently_on_a_round_and_later_count_as_equal(create_managers):
    first, second = create_managers(1, 1)
    on_all(lambda client: ask(client, 5), [first, second])
    assert first.should_commit(0, 5, True, LONG)
    assert not second.should_commit(0, 5, False, LONG)

    # If the second repeats the round while the first is away, they reach the next step with different weights.
    assert second.should_commit(0, 5, True, LONG)
    results = on_all(lambda client: ask(client, 6), [first, second])
    assert [(result.replica_world_size, result.heal) for result in results] == [(2, False), (2, False)]


def test_a_frozen_worker_blocks_the_other_hosts(create_managers):
    healthy, _damaged = create_managers(1, 2)
    with pytest.raises(TimeoutError):
        ask(healthy, 5, timedelta(seconds=5))


@pytest.fixture
def gloo_groups(monkeypatch):
    torchft = pytest.importorskip("torchft")
    for name, value in LOOPBACK_ENV.items():
        monkeypatch.setenv(name, value)
    store = create_server_store(LOOPBACK_ADDRESS)
    groups = [torchft.ProcessGroupGloo(timedelta(seconds=4)) for _ in range(2)]
    on_all(lambda rank: groups[rank].configure(f"{LOOPBACK_ADDRESS}:{store.port}/0", str(rank), rank, 2), range(2))
    return groups


def test_gloo_takes_a_late_peer_for_dead_and_cannot_be_aborted(gloo_groups):
    work = gloo_groups[0].allreduce([torch.ones(1)], dist.AllreduceOptions())
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(work.wait)
        pool.submit(gloo_groups[0].abort)
        assert not wait([waiting], timeout=1).done
        with pytest.raises(RuntimeError, match="Timed out"):
            waiting.result()
