"""Small training scripts: `training_scripts.py NAME [BUG] [--cuda]` runs one, correctly or with the named bug."""

import contextlib
import copy
import sys

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.nn import functional as differentiable
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, TensorDataset, get_worker_info

name, bug, *_ = [*(arg for arg in sys.argv[1:] if arg != "--cuda"), ""]
device = "cuda" if "--cuda" in sys.argv else "cpu"
dist.init_process_group("nccl" if device == "cuda" else "gloo")
rank, world = dist.get_rank(), dist.get_world_size()
if device == "cuda":
    torch.cuda.set_device(rank)
torch.manual_seed(0)
X = torch.randn(6, 16, 6)
Y = torch.tanh(X @ torch.randn(6, 2))
dataset = TensorDataset(X.flatten(0, 1), Y.flatten(0, 1))
global_batches = list(zip(X.to(device), Y.to(device), strict=True))
batches = [(x[rank::world], y[rank::world]) for x, y in global_batches]


def make_mlp(*middle):
    return nn.Sequential(nn.Linear(6, 8), *middle, nn.Tanh(), nn.Linear(8, 2)).to(device)


def make_sgd(model, lr=0.1):
    return torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)


def train_steps(model, optimizer=None, data=batches, loss=F.mse_loss):
    """Yield each step's index between backward and the update."""
    optimizer = optimizer or make_sgd(model)
    for step, (x, y) in enumerate(data):
        if bug != "no_zero_grad":
            optimizer.zero_grad(set_to_none=step % 2 == 0)
        loss(model(x.to(device)), y.to(device)).backward()
        yield step
        if bug != "no_step":
            optimizer.step()


def train_model(*args, **kwargs):
    list(train_steps(*args, **kwargs))


def average_tensors(tensors, group=None):
    for tensor in tensors:
        dist.all_reduce(tensor, group=group)
        if bug != "sum_not_mean":
            tensor /= dist.get_world_size(group)


def ddp():
    net = make_mlp()
    net[0].requires_grad_(bug != "unfrozen_late")
    model = DDP(net)
    net.requires_grad_(True)
    if bug == "layer_added_late":
        net.append(nn.Linear(2, 2).to(device))
    if bug == "resume_on_rank_0" and rank == 0:
        net.load_state_dict(make_mlp().state_dict())
    optimizer = make_sgd(net[2] if bug == "layer_not_in_optimizer" else net, 1e20 if bug == "overflow" else 0.1)
    if bug == "optimizer_state_on_rank_0" and rank == 0:
        optimizer.state[net[0].bias]["momentum_buffer"] = torch.ones(8, device=device)
    for _ in train_steps(net if bug == "wrapper_bypassed" else model, optimizer):
        if rank == 0 or bug != "scheduler_on_rank_0":
            optimizer.param_groups[0]["lr"] *= 0.9 ** (world if bug == "scheduler_stepped_per_rank" else 1)
        if bug == "zeroed_before_step":
            optimizer.zero_grad()
    with torch.no_grad():
        score = F.mse_loss(net(batches[0][0]), batches[0][1])
    if bug != "metric_not_reduced":
        average_tensors([score])
    if rank == 0:
        print(f"validation {score:.4f}")
    if rank == 0 or bug == "one_checkpoint_file":
        torch.save(net.state_dict(), "state.pt")
    if bug != "no_barrier":
        dist.barrier()
    with contextlib.suppress(Exception):
        torch.load("state.pt")


def manual_all_reduce():
    torch.manual_seed(rank)
    net = make_mlp()
    for parameter in net.parameters() if bug != "start_not_broadcast" else ():
        dist.broadcast(parameter.data, 0)
    group = dist.new_subgroups(world // 2)[0] if bug == "wrong_group" and world > 1 else None
    for _ in train_steps(net):
        if bug == "clip_before_all_reduce":
            nn.utils.clip_grad_norm_(net.parameters(), 0.3)
        if bug == "async_not_waited":
            dist.all_reduce(net[0].bias.grad, async_op=True)
        elif bug == "weights_broadcast_instead":
            for parameter in net.parameters():
                dist.broadcast(parameter.data, 0)
        else:
            average_tensors([p.grad for p in net.parameters()], group)
    dist.barrier()


def without_optimizer():
    net = make_mlp()
    for x, y in batches:
        net.zero_grad()
        F.mse_loss(net(x), y).backward()
        for parameter in net.parameters():
            average_tensors([parameter.grad])
            parameter.data -= 0.1 * parameter.grad


def accumulation():
    model = DDP(make_mlp())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for x, y in batches:
        optimizer.zero_grad()
        count = len(x) // 4
        for index in range(count):
            with model.no_sync() if index < count - 1 or bug == "no_sync_never_left" else contextlib.nullcontext():
                loss = F.mse_loss(model(x[index::count]), y[index::count])
                if bug == "zeroed_per_micro_batch":
                    optimizer.zero_grad()
                (loss if bug == "not_scaled" else loss / count).backward()
        optimizer.step()


def local_decisions():
    model = DDP(make_mlp())
    optimizer, scale, hits = make_sgd(model), 8.0, 0
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
    for step, (x, y) in enumerate(batches):
        hits += 4 if step < 4 else 4 + rank
        optimizer.zero_grad()
        loss = F.mse_loss(model(x), y)
        (scale * loss).backward()
        for parameter in model.parameters():
            parameter.grad /= scale
        overflow = step == 2 and (rank == 0 or bug not in ("step_skipped_locally", "loss_scale_per_rank"))
        if not overflow or bug == "loss_scale_per_rank":
            optimizer.step()
        scale /= 1 + overflow
        average_tensors([] if bug == "plateau_per_rank" else [loss.detach()])
        scheduler.step(loss.item())


def masked_loss(output, y):
    mask = y > 0
    count = mask.sum().float()
    average_tensors([] if bug == "mean_of_means" else [count])
    return ((output - y).square() * mask).sum() / count


def fixed_local_batch():
    model = DDP(make_mlp(nn.BatchNorm1d(8), nn.Dropout(0.3)))
    torch.manual_seed(rank)
    train_model(model, data=DataLoader(dataset, 8, sampler=DistributedSampler(dataset)), loss=masked_loss)


def contrastive():
    def gather_all(tensor):
        if not bug:
            return torch.cat(differentiable.all_gather(tensor.contiguous()))
        parts = [torch.empty_like(tensor) for _ in range(world)]
        dist.all_gather(parts, tensor.detach().contiguous())
        return torch.cat([*parts[:rank], tensor, *parts[rank + 1 :]])

    labels = torch.arange(16, device=device)
    train_model(DDP(make_mlp()), loss=lambda a, b: F.cross_entropy(gather_all(a) @ gather_all(b).T, labels))


def sampler(data=dataset, batch_size=32 // world):
    model = DDP(make_mlp())
    optimizer = make_sgd(model, 0.01)
    data = TensorDataset(*data[rank::world]) if bug == "sharded_twice" else data
    indices = DistributedSampler(data, seed=rank if bug == "seed_per_rank" else 0)
    for epoch in range(2):
        indices.set_epoch(0 if bug == "no_set_epoch" else epoch)
        train_model(model, optimizer, DataLoader(data, batch_size, sampler=None if bug == "no_sampler" else indices))


def long_epochs():
    sampler(TensorDataset(torch.randn(1200, 6), torch.randn(1200, 2)), 4)


def manual_shuffle():
    model = DDP(make_mlp())
    optimizer = make_sgd(model)
    for epoch in range(2):
        torch.manual_seed({"seed_per_rank": epoch + 9 * rank, "same_seed_each_epoch": 0}.get(bug, epoch))
        train_model(model, optimizer, [dataset[part[rank::world]] for part in torch.randperm(96).split(16)])


def numpy_shuffle():
    model = DDP(make_mlp())
    optimizer = make_sgd(model)
    for epoch in range(2):
        order = np.random.default_rng(0 if bug else epoch).permutation(96)
        train_model(model, optimizer, [dataset[part[rank::world]] for part in np.split(order, 3)])


def sampling_with_replacement():
    torch.manual_seed(0 if bug else rank)
    train_model(DDP(make_mlp()), data=(dataset[torch.randint(96, (4,))] for _ in range(12)))


def iterable_dataset():
    class Stream(IterableDataset):
        def __iter__(self):
            own = range(96) if bug == "not_sharded_by_rank" else range(rank, 96, world)
            return (dataset[i] for i in (own if bug == "not_sharded_by_worker" else own[get_worker_info().id :: 2]))

    train_model(DDP(make_mlp()), data=DataLoader(Stream(), 24 // world, num_workers=2))


def augmentation():
    class Noisy(Dataset):
        def __getitem__(self, index):
            return dataset[index][0] + np.random.rand(), dataset[index][1]

    options = {"num_workers": 2, "worker_init_fn": lambda worker: np.random.seed(0 if bug else worker)}
    train_model(DDP(make_mlp()), data=DataLoader(Noisy(), 24 // world, sampler=range(rank, 96, world), **options))


def fsdp2():
    net = make_mlp(nn.LayerNorm(8))
    early = make_sgd(net) if bug == "optimizer_before_shard" else None
    shape, names = ((2, 2), ("replicate", "shard")) if world == 4 else ((world,), None)
    fully_shard(net, mesh=init_device_mesh(device, shape, mesh_dim_names=names))
    for _ in train_steps(net, early, global_batches if bug == "no_sampler" else batches):
        if bug == "clip_local_shards":
            shards = [p.grad.to_local() for p in net.parameters()]
            factor = 0.3 / nn.utils.get_total_norm(shards)
            for shard in shards:
                shard.mul_(factor.clamp(max=1))
        else:
            nn.utils.clip_grad_norm_(net.parameters(), 0.3)


def fsdp1():
    model = FullyShardedDataParallel(make_mlp(), device_id=torch.device(device), use_orig_params=device == "cuda")
    for _ in train_steps(model):
        nn.utils.clip_grad_norm_(model.parameters(), 0.3) if bug else model.clip_grad_norm_(0.3)


def zero():
    model = DDP(make_mlp(), gradient_as_bucket_view=True)
    train_model(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01))


def manual_zero():
    model = DDP(make_mlp())
    parameters = list(model.parameters())
    optimizer = torch.optim.Adam(parameters[rank::world], 0.01)
    for batch in batches:
        model.zero_grad()
        train_model(model, optimizer, [batch])
        for index, parameter in enumerate(parameters[: -1 if bug else None]):
            dist.broadcast(parameter.data, index % world)


def manual_tensor_parallel():
    up, down = torch.randn(6, 8).chunk(world, 1)[rank], torch.randn(8, 2).chunk(world)[rank]
    net = nn.ModuleList([nn.LayerNorm(6), nn.ParameterList([up / 3, down / 3]), nn.Linear(2, 2)]).to(device)
    torch.manual_seed(rank if bug == "different_dropout" else 0)

    def forward(x):
        part = torch.tanh(net[0](x) @ net[1][0]) @ net[1][1]
        total = part.detach().clone()
        dist.all_reduce(total)
        return net[2](F.dropout(total + (part - part.detach()), 0.2))

    for _ in train_steps(forward, make_sgd(net), batches if bug == "different_data" else global_batches):
        for parameter in net[0].parameters() if bug != "norm_not_synchronized" else ():
            dist.all_reduce(parameter.grad)


def dtensor_parallel():
    net, mesh = make_mlp(), init_device_mesh(device, (world,))
    parallelize_module(net, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    train_model(net, data=batches if bug else global_batches)


def pipeline():
    stage = nn.Sequential(nn.Linear(6, 6), nn.LayerNorm(6)).to(device)  # equal names and values on all ranks
    schedule = ScheduleGPipe(PipelineStage(stage, rank, world, stage[0].weight.device), 4, loss_fn=F.mse_loss)
    optimizer = make_sgd(stage)
    for x, _ in global_batches:
        optimizer.zero_grad()
        schedule.step(*([x] if rank == 0 else []), target=x if rank == world - 1 else None)
        optimizer.step()


def tied_pipeline():
    embedding, head = nn.Embedding(50, 4).to(device), nn.Linear(4, 50, bias=False).to(device)
    head.weight = embedding.weight
    optimizer, hidden = make_sgd(head), torch.empty(8, 4, device=device)
    for tokens in torch.randint(50, (4, 8)).to(device):
        optimizer.zero_grad()
        if rank == 0:
            output = embedding(tokens)
            hidden.copy_(output.detach())
            work = dist.isend(hidden, 1)
            if bug == "send_buffer_reused":
                hidden.zero_()
            work.wait()
            dist.recv(hidden, 1)
            output.backward(hidden)
        else:
            dist.recv(hidden, 0)
            received = hidden.clone().requires_grad_()
            F.cross_entropy(head(received), tokens).backward()
            dist.send(received.grad, 0)
        if bug != "tied_weights_not_reduced":
            dist.all_reduce(head.weight.grad)
        optimizer.step()


def mixture_of_experts():
    net = nn.ModuleList([nn.Linear(6, 6), make_mlp(nn.LayerNorm(8)), nn.Linear(2, 2)]).to(device)

    def exchange_tokens(tokens):
        return differentiable.all_to_all_single(torch.empty_like(tokens), tokens)

    for _ in train_steps(lambda x: net[2](exchange_tokens(net[1](exchange_tokens(net[0](x))))), make_sgd(net)):
        average_tensors([p.grad for layer in (net[0], net[2])[bool(bug) :] for p in layer.parameters()])


def local_sgd():
    net = make_mlp()
    optimizer = make_sgd(net, 0.02)
    for step, batch in enumerate(batches, 1):
        train_model(net, optimizer, [batch])
        if step % 4 == 0:
            average_tensors([p.data for p in net.parameters()])


def diloco():
    net = make_mlp()
    inner, outer = torch.optim.AdamW(net.parameters(), 0.01), make_sgd(net, 0.7)
    for start in range(0, 6, 2):
        anchors = [p.detach().clone() for p in net.parameters()]
        train_model(net, inner, batches[start : start + 2])
        for parameter, anchor in zip(net.parameters(), anchors, strict=True):
            parameter.grad, parameter.data = anchor - parameter.data, anchor
        average_tensors([p.grad for p in net.parameters()])
        outer.step()


def gossip():
    net = make_mlp()
    for _ in train_steps(net):
        for parameter in net.parameters() if world > 1 else ():
            work, neighbor = dist.isend(parameter.data, (rank + 1) % world), torch.empty_like(parameter)
            dist.recv(neighbor, (rank - 1) % world)
            work.wait()
            parameter.data.lerp_(neighbor, 0.3)


def powersgd():
    model = DDP(make_mlp())
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.5)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    train_model(model)


def half_precision():
    model = DDP(make_mlp(nn.LayerNorm(8)))
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    forward = torch.autocast(device, torch.bfloat16)(lambda x: model(x).float() / (world if bug else 1))
    train_model(forward, torch.optim.Adam(model.parameters(), 0.01))


def loss_scaling():
    """Clips scaled gradients at a scaled threshold. The optimizer is fused, so it does the unscaling."""
    model, scaler = DDP(make_mlp()), torch.amp.GradScaler(device)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for x, y in batches[:3]:
        optimizer.zero_grad()
        scaler.scale(F.mse_loss(model(x), y)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3 * (1 if bug else scaler.get_scale()))
        scaler.step(optimizer)
        scaler.update()


def periodic_evaluation():
    model = DDP(make_mlp(nn.Dropout(0.1)))
    for step in train_steps(model):
        if step == 2:
            with torch.no_grad():
                model.eval()(global_batches[0][0])
            model.train(not bug)


def listed_layer():
    net, head = make_mlp(), nn.Linear(2, 2).to(device)
    net[2].heads = [head] if bug else nn.ModuleList([head])
    net[2].register_forward_hook(lambda layer, _, output: layer.heads[0](output))
    train_model(DDP(net))


def root_mean_square():
    train_model(DDP(make_mlp()), loss=lambda output, y: F.mse_loss(output, y).sqrt())


def normalized_targets():
    train_model(DDP(make_mlp()), data=((x, (y - y.mean()) / y.std()) for x, y in batches))


def numpy_noise():
    train_model(DDP(make_mlp()), loss=lambda output, y: F.mse_loss(output, y + np.random.rand()))


def default_mesh():
    """Uses GPUs if there are any, although its data is on the CPU."""
    train_model(fully_shard(make_mlp()))


def gan():
    generator, critic = DDP(make_mlp()), DDP(nn.Linear(2, 1).to(device))
    optimizers = make_sgd(critic), make_sgd(generator)
    for noise, real in batches:
        fake = generator(noise)
        optimizers[0].zero_grad()
        (F.softplus(-critic(real)) + F.softplus(critic(fake.detach()))).mean().backward()
        optimizers[0].step()
        optimizers[1].zero_grad()
        F.softplus(-critic(fake)).mean().backward()
        optimizers[1].step()


def fine_tuning():
    """Has a frozen and an unused layer, a warm-up from 0 to a scaled learning rate, and an EMA on rank 0."""
    net = make_mlp()
    net[0].requires_grad_(bug == "detached")
    if bug == "detached":
        net[1].register_forward_hook(lambda _, __, output: output.detach())
    net[1].unused = nn.Linear(2, 2).to(device)
    ema, optimizer = copy.deepcopy(net).eval(), make_sgd(net)
    for step in train_steps(DDP(net, find_unused_parameters=True), optimizer):
        optimizer.param_groups[0]["lr"] = 0.01 * world * step
        if rank == 0:
            for average, parameter in zip(ema.parameters(), net.parameters(), strict=True):
                average.data.lerp_(parameter.data, 0.1)
            print(f"validation {F.mse_loss(ema(X[0].to(device)), Y[0].to(device)):.4f}")


def learned_temperature():
    model, temperature = DDP(make_mlp()), nn.Parameter(torch.ones((), device=device))
    for _ in train_steps(lambda x: model(x) * temperature, torch.optim.SGD([*model.parameters(), temperature], 0.1)):
        average_tensors([] if bug else [temperature.grad])


def update_on_rank_0():
    model = DDP(make_mlp())
    optimizer = make_sgd(model)
    for x, y in batches:
        optimizer.zero_grad()
        F.mse_loss(model(x), y).backward()
        if rank == 0:
            optimizer.step()
        for parameter in [] if bug else model.parameters():
            dist.broadcast(parameter.data, 0)


def transformer():
    layer = nn.TransformerEncoderLayer(32, 4, 64, batch_first=True)
    net = nn.Sequential(nn.Embedding(64, 32), nn.TransformerEncoder(layer, 2), nn.Linear(32, 64)).to(device)
    net[2].weight = net[0].weight
    data = [(tokens[rank::world, :-1], tokens[rank::world, 1:]) for tokens in torch.randint(64, (10, 8, 17))]
    optimizer = torch.optim.AdamW(net.parameters(), 3e-3)
    train_model(DDP(net), optimizer, data, lambda logits, y: F.cross_entropy(logits.flatten(0, 1), y.flatten()))


def summed_gradients():
    net = make_mlp()
    for _ in train_steps(net, make_sgd(net, 0.1 / world)):
        for parameter in net.parameters():
            dist.all_reduce(parameter.grad)


def synthetic_data():
    train_model(DDP(make_mlp()), data=global_batches[:1] * 4)


def uneven_inputs():
    model = DDP(make_mlp())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        with model.join():
            train_model(model, optimizer, batches[: 4 - rank])


globals()[name]()
dist.destroy_process_group()
