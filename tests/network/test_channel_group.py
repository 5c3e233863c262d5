"""The process group of fixed jobs, with one thread for each rank. gloo is the reference."""

import random
import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import make_local_store
from geartrain.common.torch_compat.process_group_registry import (
    ProcessGroupTable,
    add_group_to_world,
    clear_thread_group_table,
    make_gloo_group,
    per_thread_group_tables,
    set_default_group,
    set_thread_group_table,
    temporary_process_groups,
)
from geartrain.common.torch_compat.replaced_backends import replaced_backends
from geartrain.network import group as group_module
from geartrain.network.group import ChannelGroup
from geartrain.network.mailbox import MAX_QUEUED_BYTES, Mailbox
from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from tests.fake_cuda.processes import with_fake_gpu
from tests.network.local_network import LocalNetwork

PATIENCE = timedelta(seconds=60)
KINDS = ["all_reduce", "broadcast", "reduce", "all_gather", "gather", "scatter", "reduce_scatter", "all_to_all"]
KINDS += ["barrier", "message", "messages from any", "sparse"]


class Ranks(LocalNetwork):
    def __init__(self, stack, nodes):
        super().__init__(stack, nodes)
        self.mailboxes = [Mailbox(channel) for channel in self.channels]
        self.groups = [ChannelGroup(mailbox, "world", timeout=PATIENCE) for mailbox in self.mailboxes]
        for mailbox in self.mailboxes:
            stack.callback(mailbox.close)

    def run_program(self, program, backend):
        """Call `program(rank, new_group)` on each rank, with a default group of `backend`."""
        store = make_local_store()
        everyone = tuple(range(len(self.channels)))

        def run(rank):
            def create(ranks):
                if backend == "gloo":
                    prefixed = dist.PrefixStore(str(ranks), store)
                    return make_gloo_group(prefixed, ranks.index(rank), len(ranks), PATIENCE)
                return ChannelGroup(self.mailboxes[rank], "group", ranks, PATIENCE)

            def new_group(ranks):
                group = world if ranks == everyone else create(ranks)
                if group is not world:
                    add_group_to_world(group, str(ranks), "gloo", ranks)
                return group

            set_thread_group_table(ProcessGroupTable())
            try:
                world = create(everyone)
                set_default_group(world, "world", "gloo", everyone, store)
                result = program(rank, new_group)
                dist.barrier()
                return result
            finally:
                clear_thread_group_table()

        with per_thread_group_tables():
            return self.run_ranks(run)


@pytest.fixture
def make_ranks(monkeypatch):
    for name, value in LOOPBACK_ENV.items():
        monkeypatch.setenv(name, value)
    with ExitStack() as stack:
        yield lambda nodes: Ranks(stack, nodes)


@dataclass
class Call:
    """One random operation. Its values are small integers, so the order of a sum does not matter."""

    seed: int
    ranks: tuple[int, ...]

    def start(self, rank, group):
        """Return the handles to wait for, and the tensors that must equal gloo's afterward."""
        rng = random.Random(self.seed)
        size = len(self.ranks)
        kind, root, other = rng.choice(KINDS), *rng.sample(self.ranks, 2)
        dtype = rng.choice([torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8])
        numel = rng.choice([1, 2, 7, 300, 20_001])
        names = ["SUM", "PRODUCT", "MIN", "MAX"] + ([] if dtype.is_floating_point else ["BAND", "BOR", "BXOR"])
        op = getattr(dist.ReduceOp, rng.choice(names))
        generator = torch.Generator().manual_seed(self.seed + rank)
        rows = torch.randint(4, (size, numel), generator=generator).to(dtype)
        output = torch.zeros_like(rows)
        options = {"group": group, "async_op": True}
        match kind:
            case "all_reduce":
                return [dist.all_reduce(rows, op, **options)], [rows]
            case "broadcast":
                return [dist.broadcast(rows, root, **options)], [rows]
            case "reduce":
                return [dist.reduce(rows, root, op, **options)], [rows] * (rank == root)
            case "all_gather":
                return [dist.all_gather(list(output), rows[0], **options)], [output]
            case "gather":
                return [dist.gather(rows[0], list(output) if rank == root else None, root, **options)], [output]
            case "scatter":
                return [dist.scatter(output[0], list(rows) if rank == root else None, root, **options)], [output]
            case "reduce_scatter":
                return [dist.reduce_scatter(output[0], list(rows), op, **options)], [output]
            case "all_to_all":
                counts = torch.tensor([[rng.randrange(numel + 1) for _ in range(size)] for _ in range(size)])
                sent, received = counts[self.ranks.index(rank)].tolist(), counts[:, self.ranks.index(rank)].tolist()
                buffers = output.view(-1)[: sum(received)], rows.view(-1)[: sum(sent)]
                return [dist.all_to_all_single(*buffers, received, sent, **options)], [output]
            case "barrier":
                return [dist.barrier(**options)], []
            case "sparse":
                sparse = rows[:, :7].float().to_sparse(1)
                return [dist.all_reduce(sparse, **options)], [sparse]
            case "message" if rank in (root, other):
                tag = rng.randrange(2)
                if rank == root:
                    return [dist.isend(rows[0], other, group, tag)], []
                return [dist.irecv(output[0], root, group, tag)], [output]
            case "messages from any":
                if rank != root:
                    return [dist.isend(rows[0], root, group, 2 + self.seed)], []
                for _ in range(size - 1):
                    sender = dist.recv(rows[0], group=group, tag=2 + self.seed)
                    output[self.ranks.index(sender)] = rows[0]
                return [], [output]
        return [], []


@pytest.mark.parametrize("seed", range(12))
def test_a_random_program_gives_the_results_of_gloo(make_ranks, monkeypatch, seed):
    monkeypatch.setattr(group_module, "MAX_OPEN_COLLECTIVES", 3 if seed % 2 else 1024)
    rng = random.Random(seed)
    size = rng.randint(2, 4)
    ranks = make_ranks([rng.randrange(size) for _ in range(size)])
    subsets = {tuple(range(size))} | {tuple(sorted(rng.sample(range(size), rng.randint(2, size)))) for _ in range(2)}
    calls = [Call(rng.randrange(2**20), rng.choice(sorted(subsets))) for _ in range(50)]

    def program(rank, new_group):
        groups = {subset: new_group(subset) for subset in sorted(subsets) if rank in subset}
        own_rng = random.Random(rank)
        works, results = [], []
        for call in calls:
            if rank in call.ranks:
                started, tensors = call.start(rank, groups[call.ranks])
                works += started
                results += tensors
            while works and own_rng.random() < 0.3:
                works.pop(own_rng.randrange(len(works))).wait()
        for work in works:
            work.wait()
        return [tensor.to_dense() for tensor in results]

    expected = ranks.run_program(program, "gloo")
    torch.testing.assert_close(ranks.run_program(program, "channel"), expected, rtol=0, atol=0)


@pytest.mark.parametrize("nodes", [[0], [0, 0], [0, 1, 1], [0, 1, 2]], ids=str)
@pytest.mark.parametrize("numel", [3, 30_000])
def test_an_average_divides_once(make_ranks, nodes, numel):
    def program(rank, _):
        tensor, shard = torch.full((numel,), 3.0 * rank), torch.zeros(numel)
        dist.reduce_scatter(shard, [tensor] * len(nodes), dist.ReduceOp.AVG)
        dist.all_reduce(tensor, dist.ReduceOp.AVG)
        return torch.cat([tensor, shard]).unique().item()

    assert set(make_ranks(nodes).run_program(program, "channel")) == {1.5 * (len(nodes) - 1)}


@pytest.mark.parametrize("variant", ["dense", "sparse", "powersgd"])
def test_distributed_data_parallel_trains_as_with_gloo(make_ranks, variant):
    def program(rank, _):
        model = nn.Sequential(nn.Embedding(9, 16, sparse=variant == "sparse"), nn.Linear(16, 16))
        for parameter in model.parameters():
            nn.init.normal_(parameter, generator=torch.Generator().manual_seed(rank))
        wrapped = DistributedDataParallel(model)
        if variant == "powersgd":  # its callbacks wait for further collectives
            group = dist.group.WORLD
            state = powerSGD_hook.PowerSGDState(group, start_powerSGD_iter=2, min_compression_rate=1)
            wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for step in range(4):
            optimizer.zero_grad()
            wrapped(torch.tensor([rank, step, 8])).square().mean().backward()
            optimizer.step()
        return model.state_dict()

    ranks = make_ranks([0, 1])
    results = ranks.run_program(program, "channel")
    torch.testing.assert_close(results[0], results[1], rtol=0, atol=0)
    if variant != "powersgd":  # it seeds the generator that the threads share
        torch.testing.assert_close(results, ranks.run_program(program, "gloo"), rtol=0, atol=0)


def test_receives_with_and_without_a_sender_share_a_tag(make_ranks):
    first, second, third = make_ranks([0, 1, 2]).groups
    header, body = torch.zeros(1), torch.zeros(6)
    from_any = first.recv_anysource([header], 0)
    third.send([torch.ones(1)], 0, 0)
    from_any.wait()
    assert from_any._source_rank() == 2
    second.send([torch.full((5,), 2.0)], 0, 0)  # longer than the buffer that was open to any rank
    first.recv([body], 1, 0).wait()
    assert body.tolist() == [2, 2, 2, 2, 2, 0]


def test_a_message_that_is_too_long_is_an_error(make_ranks):
    first, second = make_ranks([0, 1]).groups
    second.send([torch.ones(2)], 0, 0)
    with pytest.raises(RuntimeError, match="expected at most 4"):
        first.recv_anysource([torch.zeros(1)], 0).wait()


def test_a_barrier_completes_the_earlier_collectives(make_ranks):
    def program(rank, _):
        with torch.inference_mode():
            tensor = torch.ones(100_000)
        dist.all_reduce(tensor, async_op=True)
        dist.barrier()
        return tensor.unique().item()

    assert make_ranks([0, 1, 2]).run_program(program, "channel") == [3, 3, 3]


def test_a_sender_runs_ahead_only_by_a_limited_amount(make_ranks):
    ranks = make_ranks([0, 1])
    ranks.is_connected.clear()
    piece = torch.zeros(MAX_QUEUED_BYTES // 10, dtype=torch.uint8)
    works = [ranks.groups[0].send([piece], 1, 0) for _ in range(10)] + [ranks.groups[0].broadcast(piece, 0)]
    assert [work.is_completed() for work in works] == [True] * 9 + [False] * 2
    ranks.is_connected.set()
    assert all(work.wait() for work in works)


def test_a_lost_rank_fails_the_futures_and_receives(make_ranks):
    ranks = make_ranks([0, 1, 2])
    group = ranks.groups[0]
    future = group.allreduce([torch.ones(3)]).get_future().then(lambda done: done.value())
    receive = group.recv_anysource([torch.zeros(1)], 0)
    ranks.channels[1].abort("rank 2 is lost")
    for waited in (future, receive):
        with pytest.raises(RuntimeError, match="rank 2 is lost"):
            waited.wait()


def test_waiting_for_a_rank_that_has_exited_is_an_error(make_ranks):
    ranks = make_ranks([0, 1])
    first, second = ranks.groups
    second.send([torch.ones(1)], 0, 0)
    while not ranks.mailboxes[1].is_delivered():
        time.sleep(0.001)
    ranks.mailboxes[0].note_exit(1)
    first.recv([torch.zeros(1)], 1, 0).wait()
    with pytest.raises(RuntimeError, match="rank 1 has exited, and rank 0 still waits for it"):
        first.allreduce([torch.ones(1)]).get_future().wait()


def test_a_timeout_fails_all_ranks(make_ranks):
    first, second = make_ranks([0, 1]).groups
    other = second.recv([torch.zeros(1)], 0, 0)
    with pytest.raises(RuntimeError, match=r"all_reduce of rank 0 has timed out after 0\.01 s"):
        first.allreduce([torch.ones(1)]).wait(timedelta(milliseconds=10))
    with pytest.raises(RuntimeError, match="timed out"):
        other.wait()


def test_sparse_tensors_are_only_summed(make_ranks):
    with pytest.raises(StrategyError, match="make them dense"):
        make_ranks([0]).groups[0].broadcast(torch.eye(2).to_sparse(), 0)


@pytest.mark.multi
@pytest.mark.extended
def test_copies_are_ordered_with_the_streams_of_a_gpu():
    def work():
        with ExitStack() as stack, torch.cuda.stream(torch.cuda.Stream()):
            first, second = Ranks(stack, [0, 1]).groups
            tensors = [torch.ones(20_000, device="cuda") * rank for rank in (1, 2)]
            buffer = torch.ones(4, device="cuda")
            before = buffer * 2  # still reads the buffer when the receive begins
            receive = first.recv_anysource([buffer], 0)
            second.send([torch.full((4,), 7.0)], 0, 0)
            receive.wait()
            halved = first.allreduce([tensors[0]]).get_future().then(lambda done: done.value()[0].div_(2))
            second.allreduce([tensors[1]]).wait()
            with torch.cuda.stream(torch.cuda.Stream()):
                on_another_stream = tensors[1].mean().item()
            return [tensor.mean().item() for tensor in (before, buffer, halved.wait())], on_another_stream

    assert with_fake_gpu(work) == ([2, 7, 1.5], 3)


@pytest.mark.filterwarnings("ignore:Attempted to get default timeout for nccl")
def test_pytorchs_functions_create_these_groups_for_any_backend(make_ranks):
    ranks = make_ranks([0, 1, 2, 3])
    store = make_local_store()
    own = threading.local()

    def create(group):
        return ChannelGroup(ranks.mailboxes[own.rank], group.name, group.ranks, group.timeout)

    def run(rank):
        own.rank = rank
        set_thread_group_table(ProcessGroupTable())
        try:
            dist.init_process_group("nccl", init_method="tcp://127.0.0.1:1")
            odd = dist.new_group([1, 3], backend="gloo")
            if rank % 2:
                dist.monitored_barrier(odd)
            mesh = init_device_mesh("cpu", (2, 2))
            whole = distribute_tensor(torch.arange(16.0).view(4, 4) + rank, mesh, [Shard(0), Shard(1)])
            names = [None] * 4
            dist.all_gather_object(names, dist.get_backend())
            return names, (whole @ whole).full_tensor().tolist()
        finally:
            clear_thread_group_table()

    backends = replaced_backends(create, lambda *_: (store, own.rank, 4))
    with temporary_process_groups(), per_thread_group_tables(), backends:
        results = ranks.run_ranks(run)
    assert results == [(["nccl"] * 4, torch.arange(16.0).view(4, 4).matrix_power(2).tolist())] * 4
