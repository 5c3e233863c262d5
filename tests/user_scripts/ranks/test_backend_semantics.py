"""Scripts see the ordering rules and errors of NCCL, gloo and CUDA. The assertions run in the simulated ranks."""

import pytest

from geartrain.common.errors import CollectiveMismatch, DeadlockError, RankFailed, ScriptError
from geartrain.perf.cluster.files import load_cluster
from geartrain.perf.compute.models import ConstantCompute

pytestmark = [pytest.mark.multi, pytest.mark.timeout(120)]
GPUS = load_cluster("dgx-a100")
IMPORTS = """
import os, sys, torch, torch.distributed as dist
from pytest import raises
rank = int(os.environ["RANK"])
"""
NCCL = f"""{IMPORTS}
torch.cuda.set_device(rank)
dist.init_process_group("nccl", device_id=torch.device("cuda", rank))
x = torch.ones(2, device="cuda")
"""


@pytest.mark.extended
def test_cpu_script_sees_no_gpus_and_barrier_completes_collectives(simulate):
    text = """
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
assert not torch.cuda.is_available() and not torch.accelerator.is_available()
assert fully_shard(torch.nn.Linear(4, 4))(torch.ones(2, 4)).is_cpu
value = torch.ones(1)
dist.all_reduce(value, async_op=True)
dist.barrier()
assert value.item() == 2
assert value.cuda().is_cuda and torch.cuda.is_available()
"""
    simulate(IMPORTS + text, cluster=load_cluster("local"))


@pytest.mark.extended
def test_backward_hook_can_wait_for_futures_in_native_code(simulate):
    """Another thread requests the result, possibly before the scheduler has seen the launch."""
    text = """
import select, time
dist.init_process_group("gloo")
def all_reduce(grad):
    return torch.futures.wait_all([dist.all_reduce(grad.clone(), async_op=True).get_future()])[0][0]
for _ in range(3):
    weight = torch.ones(2, requires_grad=True)
    weight.register_hook(all_reduce)
    dist.barrier()
    if rank == 0:
        time.sleep(1)  # a delay in virtual time
    else:
        select.select([], [], [], 0.2)  # a delay in real time
    (weight * (rank + 1)).sum().backward()
    assert weight.grad.tolist() == [3, 3]
"""
    simulate(IMPORTS + text)


@pytest.mark.extended
def test_nccl_ordering_and_argument_checks(simulate):
    text = """
for complete in (dist.barrier, torch.cuda.synchronize, lambda: dist.all_reduce(x.clone())):
    value = x.clone()
    dist.all_reduce(value, async_op=True)
    dist.all_reduce(value, async_op=True)
    complete()
    assert value.tolist() == [4, 4]
dist.all_reduce(x, op=dist._make_nccl_premul_sum(torch.tensor([2.0 + rank]).cuda()))
assert x.tolist() == [5, 5]
assert dist.get_process_group_ranks(dist.split_group(split_ranks=[[0], [1]])) == [rank]
raises(ValueError, dist.all_reduce, x.repeat(2)[::2]).match("contiguous")
raises(ValueError, dist.all_reduce, x.int(), dist.ReduceOp.BAND).match("NCCL")
raises(ValueError, dist.group.WORLD._allgather_base, x.repeat(3), x).match("world_size times")
raises(RuntimeError, dist.recv, x).match("recvAnysource")
dist.all_to_all_single(x[:1], x[:1])
raises(RuntimeError, dist.all_to_all_single, x.repeat(2)[:3], x.repeat(2)[:3]).match("divide equally")
raises(RuntimeError, dist.all_to_all_single, x.clone(), x, [2], [2]).match("Number of tensor splits")
raises(RuntimeError, dist.send, x, 1 - rank, dist.new_group(backend="gloo")).match("only CPU tensors")
for work in dist.batch_isend_irecv([dist.P2POp(dist.irecv, value, 1 - rank), dist.P2POp(dist.isend, x, 1 - rank)]):
    work.wait()
assert value.tolist() == [5, 5]
calls = [(dist.irecv, value.zero_()), (dist.isend, x)]
for work in [call(tensor, 1 - rank) for call, tensor in (calls if rank else calls[::-1])]:
    work.wait()
assert value.tolist() == [5, 5]
"""
    simulate(NCCL + text, cluster=GPUS)


def test_calls_that_only_cuda_accepts_or_rejects(simulate):
    text = """
half, total = torch.ones(8, 8).cuda().bfloat16(), torch.zeros(8, 8).cuda()
assert torch.addmm(total, half, half, out_dtype=torch.float32).dtype is torch.float32
torch.addmm(total, half, half, out_dtype=torch.float32, out=total)
assert total.eq(8).all()
assert torch.histc(torch.tensor([0, 1, 9]).cuda(), 2, 0, 9).tolist() == [2, 1]
assert torch.nn.Linear(2, 2, device="meta").to_empty(device="cuda").weight.device == x.device
assert torch.equal(torch.cuda.FloatTensor([1, 1]), x) and torch.cuda.LongTensor(2, 3).shape == (2, 3)
assert isinstance(x, torch.cuda.FloatTensor) and not isinstance(x.cpu(), torch.cuda.FloatTensor)
with torch.cuda.Stream() as side:
    assert torch.cuda.current_stream() == side
assert torch.cuda.current_stream() != side
raises(RuntimeError, x.masked_fill, x.cpu() > 0, 0).match("same device")
raises(RuntimeError, torch.neg, x, out=x.cpu()).match("same device")
raises(RuntimeError, torch._foreach_add_, [x], [x.cpu()]).match("same device")
raises(RuntimeError, lambda: x.cpu()[x.long()]).match("indices should be")
"""
    simulate(NCCL + text, ranks=1, cluster=GPUS, compute=ConstantCompute(1e-6))


@pytest.mark.extended
def test_gradient_divide_factor_and_sharded_checkpoint(simulate, tmp_path):
    text = """
import warnings, torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP, StateDictType, fully_shard
warnings.simplefilter("ignore")
layer = fully_shard(torch.nn.Linear(2, 2))
layer.set_gradient_divide_factor(4.0)
layer(x).sum().backward()
assert layer.bias.grad.to_local().item() == 0.5
model = FSDP(torch.nn.Linear(4, 4).cuda())
FSDP.set_state_dict_type(model, StateDictType.SHARDED_STATE_DICT)
state = model.state_dict()
dcp.save(state, checkpoint_id=sys.argv[1])
shard = state["weight"].local_tensor()
saved = shard.clone()
shard.zero_()
dcp.load(state, checkpoint_id=sys.argv[1])
assert torch.equal(shard, saved)
"""
    simulate(NCCL + text, str(tmp_path / "saved"), cluster=GPUS)


@pytest.mark.extended
def test_nccl_rejects_two_ranks_on_one_gpu(simulate):
    text = 'dist.init_process_group("nccl"); dist.all_reduce(torch.ones(1).cuda())'
    with pytest.raises(ScriptError, match="Duplicate GPU detected"):
        simulate(IMPORTS + text, cluster=GPUS)
    simulate(IMPORTS + 'os.environ["CUDA_VISIBLE_DEVICES"] = str(rank); ' + text, cluster=GPUS)


@pytest.mark.extended
def test_ranks_share_the_capacity_of_a_gpu(simulate):
    text = """
gibibytes = int(0.6 * torch.cuda.mem_get_info()[1]) >> 30
untouched = [torch.UntypedStorage(1 << 30, device="cuda:0") for _ in range(gibibytes)]  # as torch.load allocates
dist.barrier()
"""
    with pytest.raises(RankFailed, match="Other ranks hold"):
        simulate(NCCL + text, cluster=GPUS)


@pytest.mark.extended
@pytest.mark.parametrize(
    "launches",
    [
        "dist.irecv(x.clone(), peer), dist.isend(x, peer)",
        "dist.isend(large, peer), dist.irecv(large.clone(), peer)",
        "*batch(dist.irecv), *batch(dist.isend)",
        "*(batch(dist.irecv) if rank else []), dist.all_reduce(large), *([] if rank else batch(dist.isend))",
    ],
)
def test_a_communicator_runs_its_launches_in_order(simulate, launches):
    text = f"""
peer = 1 - rank
large = torch.ones(2 << 20, device="cuda")
batch = lambda op: dist.batch_isend_irecv([dist.P2POp(op, x, peer)])
[{launches}][0].wait()
"""
    with pytest.raises(DeadlockError):
        simulate(NCCL + text, cluster=GPUS)


@pytest.mark.extended
def test_ranks_need_one_launch_order_across_nccl_groups(simulate):
    text = """
groups = [dist.new_group(backend=sys.argv[1]) for _ in range(2)]
for work in [dist.all_reduce(x.clone(), group=groups[index], async_op=True) for index in (rank, 1 - rank)]:
    work.wait()
"""
    simulate(NCCL + text, "gloo", cluster=GPUS)
    with pytest.raises(CollectiveMismatch, match="different orders"):
        simulate(NCCL + text, "nccl", cluster=GPUS)


@pytest.mark.extended
def test_forked_loader_worker_cannot_use_cuda(simulate):
    text = "list(torch.utils.data.DataLoader([x.cpu()], num_workers=1, collate_fn=lambda rows: rows[0].cuda()))"
    with pytest.raises(RankFailed, match="forked subprocess"):
        simulate(NCCL + text, ranks=1, cluster=GPUS)
