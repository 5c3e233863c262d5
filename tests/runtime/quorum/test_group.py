"""The links, the process group and the transfer of state, between threads on loopback."""

import pickle
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.common.torch_compat import all_gather_single, make_local_store
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups
from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.quorum import links as links_module
from geartrain.runtime.quorum.group import STATE_TAG, QuorumGroup
from geartrain.runtime.quorum.links import Endpoint, Links
from geartrain.runtime.quorum.state_transfer import check_state, receive_state, send_state
from geartrain.training.trace.rank_log import RankLog

pytestmark = pytest.mark.extended

SIZE = 3


def on_all(function, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


@pytest.fixture
def groups(monkeypatch):
    for name, value in LOOPBACK_ENV.items():
        monkeypatch.setenv(name, value)
    with temporary_process_groups(), ExitStack() as stack:
        dist.init_process_group("gloo", store=make_local_store(), rank=0, world_size=1)
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(SIZE)]
        endpoints = [Endpoint(*listener.getsockname()) for listener in listeners]
        groups = [QuorumGroup(Links(), rank, SIZE, RankLogRecorder(RankLog(0, "worker"))) for rank in range(SIZE)]
        for group in groups:
            stack.callback(group.close)
        on_all(lambda rank: groups[rank].links.connect(bytes(16), rank, endpoints, listeners[rank]), range(SIZE))
        yield groups


@pytest.mark.parametrize("numel", [0, 1, 7, 1_500_000])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8])
def test_collectives(groups, numel, dtype):
    values = torch.randint(20, (SIZE, numel), generator=torch.Generator().manual_seed(0)).to(dtype)

    def run(group):
        own = values[group.rank()]
        total, largest, first = own.clone(), own.clone(), own.clone()
        gathered = torch.empty_like(values)
        transposed = torch.empty_like(values)
        dist.all_reduce(total, group=group)
        dist.all_reduce(largest, dist.ReduceOp.MAX, group=group)
        dist.broadcast(first, group=group, group_src=1)
        all_gather_single(gathered.view(-1), own, group=group)
        dist.all_to_all_single(transposed, torch.stack([own + peer for peer in range(SIZE)]), group=group)
        dist.barrier(group)
        return total, largest, first, gathered, transposed

    for rank, results in enumerate(on_all(run, groups)):
        expected = (values.sum(0).to(dtype), values.amax(0), values[1], values, values + rank)
        torch.testing.assert_close(results, expected, rtol=0, atol=0)


def test_messages_are_matched_by_tag(groups):
    for tag in (1, 2):
        dist.send(torch.full((2,), tag), group=groups[0], group_dst=2, tag=tag)
    received = torch.zeros(2, 2, dtype=torch.int64)
    for tag in (2, 1):
        dist.irecv(received[:, tag - 1], group=groups[2], group_src=0, tag=tag).wait()
    assert received.tolist() == [[1, 2], [1, 2]]


def test_a_lost_member_releases_all_others(groups):
    works = [dist.all_reduce(torch.ones(9), group=group, async_op=True) for group in groups[:2]]
    groups[2].links.abort("killed")
    for work in works:
        with pytest.raises(RuntimeError):
            work.wait()
    with pytest.raises(RuntimeError):
        dist.all_reduce(torch.ones(9), group=groups[0])


def test_a_silent_member_is_lost(monkeypatch):
    monkeypatch.setattr(links_module, "SILENCE_SECONDS", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen:  # its kernel still accepts the connection
        links = Links()
        links.connect(bytes(16), 1, [Endpoint(*frozen.getsockname())] * 2, frozen)
        with pytest.raises(RuntimeError):
            links.receive(0, 0).result()
        links.close()


def test_state_arrives_without_the_tensors_that_are_known(groups, monkeypatch):
    frozen = torch.randn(100_000)
    state = {"frozen": frozen, "steps": [torch.tensor(3.0), torch.tensor(3.0)], 4: (0.9, None), "empty": torch.ones(0)}
    sizes = []
    send = groups[0].links.send
    monkeypatch.setattr(groups[0].links, "send", lambda *args: sizes.append(args[2].numel()) or send(*args))
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send_state, groups[0].links, [1], state)
        received = receive_state(groups[1].links, 0, [frozen.clone()])
        sending.result()
    assert received.pop(4) == state.pop(4)
    torch.testing.assert_close(received, state)
    assert received["steps"][0].data_ptr() != received["steps"][1].data_ptr()
    assert sum(sizes) < 1000


def test_state_that_could_not_be_sent_is_refused():
    state = {"steps": [torch.ones(2)], "milestones": {3: 1}}
    check_state(state)
    with pytest.raises(ConfigurationError, match="built-in function abs"):
        check_state({**state, "scale": abs})


def test_pickled_state_is_not_loaded(groups, tmp_path):
    class Payload:
        def __reduce__(self):
            return open, (str(tmp_path / "created"), "w")

    groups[0].links.send(1, STATE_TAG, torch.tensor(list(pickle.dumps(Payload())), dtype=torch.uint8))
    with pytest.raises(RuntimeError):
        receive_state(groups[1].links, 0, [])
    assert not (tmp_path / "created").exists()
