"""Whole scripts for GPUs, where there is none."""

import pytest

from geartrain.common.errors import RunError
from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.compute.compute import Constant
from geartrain.perf.trace.split import split

pytestmark = [pytest.mark.multi, pytest.mark.timeout(120)]
CLUSTER = load_cluster("dgx-a100")
BEGIN = """
import os, torch, torch.distributed as dist
from torch import nn
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group({backend!r})
"""


def test_what_a_script_does_first_may_be_to_pin_memory(simulate, capsys):
    text = """
import torch
from torch.utils.data import DataLoader
print(torch.ones(2).is_pinned(), torch.ones(2).pin_memory().is_pinned(), torch.ones(2, pin_memory=True).is_pinned())
print([part.is_pinned() for part in DataLoader(torch.ones(2), pin_memory=True)])
"""
    simulate(text, ranks=1, cluster=CLUSTER, fake_cuda=True)
    assert capsys.readouterr().out.splitlines() == ["False True True", "[True, True]"]


def test_a_sharded_model_draws_its_weights_on_the_gpu(simulate, capsys):
    text = """
from torch.distributed.fsdp import fully_shard
with torch.device("meta"):
    model = fully_shard(nn.Embedding(8, 4))
model.to_empty(device="cuda")
torch.manual_seed(0)
model.reset_parameters()
torch.manual_seed(0)
print(torch.equal(model.weight.to_local().cpu(), torch.randn(4, 4)))
"""
    simulate(BEGIN.format(backend="nccl") + text, cluster=CLUSTER, fake_cuda=True)
    assert capsys.readouterr().out.splitlines() == ["[0] True", "[1] True"]


def test_nccl_takes_tensors_of_gpus_only(simulate):
    with pytest.raises(RunError, match="No backend type associated with device type cpu"):
        simulate(BEGIN.format(backend="nccl") + "dist.all_reduce(torch.ones(1))", cluster=CLUSTER, fake_cuda=True)


def test_nccl_has_its_options_and_hooks(simulate, capsys):
    text = """
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
options.config.min_ctas = 4
group = dist.new_group(pg_options=options)
model = nn.parallel.DistributedDataParallel(nn.Linear(2, 2).cuda(), process_group=group)
model.register_comm_hook(None, bf16_compress_hook)
model(torch.ones(1, 2).cuda()).sum().backward()
print(dist.is_nccl_available(), model.module.weight.grad.tolist())
"""
    simulate(BEGIN.format(backend="nccl") + text, cluster=CLUSTER, fake_cuda=True)
    assert capsys.readouterr().out.splitlines() == [f"[{rank}] True [[1.0, 1.0], [1.0, 1.0]]" for rank in (0, 1)]


def test_a_hook_that_draws_numbers_trains_alike_on_both_devices(simulate, capsys):
    text = """
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
for device in ("cpu", "cuda"):
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(16, 16).to(device))
    model.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=1), powerSGD_hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(4):
        model(torch.randn(8, 16).to(device)).pow(2).sum().backward()
        optimizer.step()
    print(model.module.weight.sum().item(), torch.rand(()).item())
"""
    simulate(BEGIN.format(backend="cpu:gloo,cuda:nccl") + text, cluster=CLUSTER, fake_cuda=True)
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 4
    assert len(set(lines)) == 2  # one for each rank: the two devices say the same


def test_shards_are_gathered_while_the_layer_before_computes(simulate):
    """Layers compute for 2 ms each, and gathering one takes less: the first is waited for, and no other."""
    text = """
from torch.distributed.fsdp import fully_shard
model = nn.Sequential(*[nn.Linear(1024, 1024, bias=False) for _ in range(8)])
for layer in model:
    fully_shard(layer)
fully_shard(model)
with torch.no_grad():
    model(torch.randn(64, 1024, device="cuda"))
"""
    cluster = load_cluster("ethernet-10g")
    record = simulate(BEGIN.format(backend="nccl") + text, cluster=cluster, fake_cuda=True, compute=Constant(2e-3))
    total = split(record).ranks[0].total
    one = total.wire / 8
    assert total.exposed_communication == pytest.approx(one)
    assert total.hidden_communication == pytest.approx(7 * one)


def test_a_profile_of_the_gpu_and_lengths_on_the_cpu(simulate, capfd):
    text = """
import torch
from torch.profiler import ProfilerActivity, profile
with profile(activities=[ProfilerActivity.CPU, ProfilerActivity.CUDA]) as found:
    for device in ("cpu", "cuda"):
        torch.manual_seed(0)
        scores = torch.randn(6, 2, 5).to(device).log_softmax(2)
        lengths = torch.tensor([6, 5]), torch.tensor([3, 2])
        print(torch.nn.CTCLoss()(scores, torch.ones(2, 3, dtype=torch.long, device=device), *lengths).item())
print("aten::_ctc_loss" in [event.key for event in found.key_averages()])
"""
    simulate(text, ranks=1, cluster=CLUSTER, fake_cuda=True, compute=Constant(1e-6))
    printed, complaints = capfd.readouterr()
    on_cpu, on_gpu, seen = printed.splitlines()
    assert on_cpu == on_gpu
    assert seen == "True"
    assert "Failed to record" not in complaints


@pytest.mark.slow
def test_shards_in_the_memory_of_the_host_give_the_same_weights(simulate, capsys):
    """On PyTorch's `CPUOffloadPolicy`, with the rules of CUDA and NCCL."""
    text = """
import geartrain
from geartrain.strategies import parse
from geartrain.models.tasks import get_task
context, task = geartrain.init(), get_task("digits")
context.device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
found = []
for name in ("fsdp", "fsdp:cpu_offload=true"):
    worker = parse(name).bind(context, task)
    batches = task.batches(context.rank, context.num_workers, 16, 0)
    losses = [worker.step(batches).loss for _ in range(2)]
    kept = worker.state_dict()["model"]["head.weight"]["part"].device.type
    worker.assemble()
    found.append((losses, [parameter.detach().cpu() for parameter in worker.model.parameters()]))
    worker.close()
    if context.rank == 0:
        print(kept)
same = all(torch.equal(one, other) for one, other in zip(found[0][1], found[1][1]))
if context.rank == 0:
    print(found[0][0] == found[1][0], same)
"""
    simulate(BEGIN.format(backend="nccl") + text, cluster=CLUSTER, fake_cuda=True)
    assert capsys.readouterr().out.splitlines() == ["[0] cuda", "[0] cpu", "[0] True True"]
