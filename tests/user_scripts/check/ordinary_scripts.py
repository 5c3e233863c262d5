"""Scripts as people write them, with a fixed batch per rank: `ordinary_scripts.py NAME [BUG] [--resume]`.

One rank gets other batches and random numbers than two ranks do, so only a replay can compare them. A line that ends
with `# BUG` is the one to edit for the bugs that it names.
"""

import copy
import os
import sys

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, TensorDataset

name, bug, *_ = [*(arg for arg in sys.argv[1:] if arg != "--resume"), ""]
rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
device = torch.device("cuda", rank)
torch.cuda.set_device(device)
if name not in ("trainer", "accelerate", "lightning"):
    dist.init_process_group("nccl")
torch.manual_seed(0)
X = torch.randn(64, 6)
Y = X[:, :3].argmax(1)
TOKENS = [torch.randint(2, 32, (int(length),)) for length in torch.randint(6, 13, (64,))]


def make_mlp(*middle):
    return nn.Sequential(nn.Linear(6, 8), *middle, nn.Tanh(), nn.Linear(8, 3)).to(device)


def make_loader(data=None, batch_size=8, **options):
    data = TensorDataset(X, Y) if data is None else data
    return DataLoader(data, batch_size, sampler=DistributedSampler(data), **options)


def classify(model, batch):
    return F.cross_entropy(model(batch[0].to(device)), batch[1].to(device))


def train(model, batches, compute_loss=classify, by_hand=False):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    torch.manual_seed(1 + rank)
    for batch in batches:
        optimizer.zero_grad()
        loss = compute_loss(model, batch)
        if bug == "divided_by_ranks":
            loss = loss / world  # BUG divided_by_ranks
        loss.backward()
        if bug == "clipped_locally":
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)  # BUG clipped_locally
        for parameter in model.parameters() if by_hand else ():
            dist.all_reduce(parameter.grad)  # BUG summed
            if bug != "summed":
                parameter.grad /= world
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()


class Augmented(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + np.random.rand() * torch.randn(6), Y[index]


def augmentation():
    model = make_mlp(nn.BatchNorm1d(8), nn.Dropout(0.3))
    train(model, make_loader(Augmented(), num_workers=2), by_hand=True)


def numpy_seed():
    np.random.seed(0 if bug == "same" else rank)
    train(DDP(make_mlp()), make_loader(Augmented()))


def assigned_weights():
    model = make_mlp()
    for batch in make_loader():
        model.zero_grad()
        classify(model, batch).backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)  # BUG summed
            parameter.data = parameter.data - 0.1 * parameter.grad


def stream():
    class Stream(IterableDataset):
        def __iter__(self):
            return ((X[index], Y[index]) for index in np.random.permutation(range(rank, 64, world)))

    train(DDP(make_mlp()), DataLoader(Stream(), 8))


def diffusion():
    def denoise(model, batch):
        clean = batch[0].to(device)
        noise = torch.randn_like(clean)
        time = torch.rand(len(clean), 1, device=device)
        return F.mse_loss(model(torch.lerp(clean, noise, time)), noise[:, :3])

    train(DDP(make_mlp()), make_loader(), denoise)


def synthetic():
    train(DDP(make_mlp()), ((torch.randn(8, 6), torch.randint(3, (8,))) for _ in range(4)))


def sliced():
    own = X[rank::world].to(device), Y[rank::world].to(device)
    train(DDP(make_mlp()), ((own[0][i : i + 8], own[1][i : i + 8]) for i in range(0, 32, 8)))


def global_batch():
    train(DDP(make_mlp(nn.Dropout(0.3))), make_loader(batch_size=16 // world))


def checkpointed():
    from torch.utils.checkpoint import checkpoint

    class Recomputed(nn.Sequential):
        def forward(self, x):
            return checkpoint(super().forward, x, use_reentrant=False)

    train(DDP(make_mlp(Recomputed(nn.Linear(8, 8), nn.Dropout(0.3), nn.Linear(8, 8)))), make_loader())


def pad(rows):
    tokens = nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=1)
    return {"input_ids": tokens, "attention_mask": (tokens > 1).long(), "labels": tokens.masked_fill(tokens == 1, -100)}


def attention():
    class Transformer(nn.Module):
        def __init__(self):
            super().__init__()
            self.embed, self.head = nn.Embedding(32, 16), nn.Linear(16, 32)
            self.block = nn.TransformerEncoderLayer(16, 2, 16, batch_first=True)

        def forward(self, tokens, mask):
            return self.head(self.block(self.embed(tokens), src_key_padding_mask=mask == 0))

    def token_mean(model, batch):
        tokens, mask, labels = (tensor.to(device) for tensor in batch.values())
        count = mask.sum()
        dist.all_reduce(count)
        total = F.cross_entropy(model(tokens, mask).flatten(0, 1), labels.flatten(), reduction="sum")
        loss = total / count  # BUG not_multiplied
        return loss if bug == "not_multiplied" else loss * world

    train(DDP(Transformer().to(device)), make_loader(TOKENS, 4, collate_fn=pad), token_mean)


def contrastive():
    from torch.distributed.nn.functional import all_gather

    def compute_loss(model, batch):
        x = batch[0].to(device)
        queries, keys = model(torch.cat([x, x.flip(1)])).chunk(2)
        if bug == "gathered_without_gradient":
            parts = [torch.empty_like(keys) for _ in range(world)]
            dist.all_gather(parts, keys.detach())  # BUG gathered_without_gradient
            parts[rank] = keys
        else:
            parts = all_gather(keys)
        return F.cross_entropy(queries @ torch.cat(parts).T, torch.arange(len(x), device=device) + rank * len(x))

    train(DDP(make_mlp()), make_loader(), compute_loss)


def sync_batch_norm():
    train(DDP(nn.SyncBatchNorm.convert_sync_batchnorm(make_mlp(nn.BatchNorm1d(8)))), make_loader())


def fsdp():
    from torch.distributed.fsdp import fully_shard

    with torch.device("meta"):
        model = nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.2), nn.Tanh(), nn.Linear(8, 4))
    fully_shard(model).to_empty(device=device)
    model[0].reset_parameters()
    model[3].reset_parameters()
    train(model, make_loader())


def accumulation():
    net = make_mlp(nn.Dropout(0.1))
    model, average = DDP(net), copy.deepcopy(net)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4)
    torch.manual_seed(1 + rank)
    for index, (x, y) in enumerate(make_loader(batch_size=2), 1):
        losses = F.cross_entropy(model(x.to(device)), y.to(device), reduction="none").expand(8, -1)
        mask = torch.arange(8, device=device)[:, None] < (1 + 7 * (index % 2) if bug == "mean_of_means" else 8)
        loss = losses.mul(mask).sum() / mask.sum() if bug == "mean_of_means" else losses.mean()  # BUG mean_of_means
        (loss if bug == "not_divided" else loss / 4).backward()  # BUG not_divided divided_twice
        is_last = index % 4 == 0
        if is_last or bug == "clipped_early":
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)  # BUG clipped_early
        if is_last:
            for parameter in model.parameters() if bug == "divided_twice" else ():
                parameter.grad /= 4
            optimizer.step()
            optimizer.zero_grad()
        if is_last or bug == "scheduled_early":
            scheduler.step()  # BUG scheduled_early
        for slow, fast in zip(average.parameters(), net.parameters(), strict=True):
            if is_last or bug == "averaged_early":
                slow.data = slow.data * 0.9 + fast.data * 0.1  # BUG averaged_early


def micro_batches():
    """Accumulates with each kind of loss that merging the micro-batches may change."""
    is_text = bug in ("padded", "padding_counted")
    middle = (nn.BatchNorm1d(8), nn.Dropout(0.3)) if bug == "normalized" else ()
    model = nn.Sequential(nn.Embedding(32, 8), nn.Linear(8, 32)).to(device) if is_text else make_mlp(*middle)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    batches = iter(make_loader(TOKENS, 2, collate_fn=pad) if is_text else make_loader(batch_size=4))
    for _ in range(4):
        optimizer.zero_grad()
        for index, batch in enumerate([next(batches) for _ in range(3)]):
            if is_text:
                tokens = batch["input_ids"].to(device)
                labels = batch["labels" if bug == "padded" else "input_ids"].to(device)
                loss = F.cross_entropy(model(tokens).flatten(0, 1), labels.flatten(), reduction="sum") / 20
            else:
                outputs, labels = model(batch[0].to(device)), batch[1].to(device)
                losses = F.cross_entropy(
                    outputs.view(4, 3) if bug == "fixed_size" else outputs, labels, reduction="none"
                )
                if bug == "in_batch_negatives":
                    losses = (outputs @ outputs.T).logsumexp(1)
                loss = (losses[labels > 0] if bug == "selected" else losses).mean()  # BUG selected
            (loss / (index + 1 if bug == "running_count" else 3)).backward()  # BUG running_count
        optimizer.step()


def chunks():
    model = make_mlp(nn.Dropout(0.1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in make_loader(batch_size=16):
        x, y = batch[0].to(device), batch[1].to(device)
        sizes = [14, 2] if bug == "uneven" else 8
        optimizer.zero_grad()
        for part in zip(x.split(sizes), y.split(sizes), strict=True):
            (F.cross_entropy(model(part[0]), part[1]) / 2).backward()  # BUG uneven
        optimizer.step()


def resumable():
    net = make_mlp(nn.Dropout(0.1))
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4)
    parts = {"weights": net, "optimizer": optimizer, "scheduler": scheduler, "average": copy.deepcopy(net)}
    loader, step = make_loader(), 0
    torch.manual_seed(1 + rank)
    if "--resume" in sys.argv:
        saved = torch.load(f"state-{rank}.pt")  # BUG weights optimizer scheduler average random_state
        for key, part in parts.items():
            if key != bug:
                part.load_state_dict(saved["missing" if bug == "wrong_key" else key])  # BUG wrong_key
        if bug != "random_state":
            torch.cuda.set_rng_state(saved["random_state"])
        step = saved["step"]
    model = DDP(net)
    for epoch in range(step // len(loader), 3):
        loader.sampler.set_epoch(epoch)
        done = 0 if bug == "position" else step % len(loader)
        for index, batch in enumerate(loader):  # BUG position
            if index < done:
                continue
            optimizer.zero_grad()
            classify(model, batch).backward()
            optimizer.step()
            scheduler.step()
            for slow, fast in zip(parts["average"].parameters(), net.parameters(), strict=True):
                slow.data.lerp_(fast.data, 0.1)
            step += 1
            if step % 3 == 0:
                state = {key: part.state_dict() for key, part in parts.items()}
                torch.save({**state, "step": step, "random_state": torch.cuda.get_rng_state()}, f"state-{rank}.pt")


def accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=2)
    model = make_mlp(nn.Dropout(0.1))
    loader = DataLoader(Augmented(), 4, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    torch.manual_seed(1 + rank)
    for batch in loader:
        with accelerator.accumulate(model):
            loss = classify(model, batch)
            if bug == "divided_by_hand":
                loss = loss / 2  # BUG divided_by_hand
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()


def trainer():
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2))
    arguments = TrainingArguments(
        "out", per_device_train_batch_size=2, gradient_accumulation_steps=2, max_steps=6, save_steps=3, report_to=[]
    )
    torch.manual_seed(1 + rank)
    Trainer(model, arguments, data_collator=pad, train_dataset=TOKENS).train("--resume" in sys.argv or None)


def pretrained():
    from transformers import GPT2Config, GPT2LMHeadModel

    GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2)).save_pretrained("base")
    model = GPT2LMHeadModel.from_pretrained("base").to(device)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.02)  # BUG initialized_again
    train(model, [TOKENS[0][None].to(device)] * 2, lambda model, tokens: model(tokens, labels=tokens).loss)


def lightning():
    import lightning as L

    class Classifier(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = make_mlp(nn.Dropout(0.1))

        def training_step(self, batch, index):
            return classify(self.layers, batch)

        def on_train_epoch_end(self):
            if rank == 0 or bug != "logged_on_rank_0":
                self.log("size", self.layers[0].weight.norm(), sync_dist=True)  # BUG logged_on_rank_0

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    trainer = L.Trainer(max_epochs=2, devices=2, logger=False, accumulate_grad_batches=2)
    trainer.fit(Classifier(), DataLoader(Augmented(), 4, shuffle=True))


globals()[name]()
