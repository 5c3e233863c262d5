"""Accumulates, validates and saves in each epoch. The arguments name bugs, and `# BUG` marks the line of each."""

import copy
import math
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

BUGS = sys.argv[1:]


class NoisyDataset(TensorDataset):
    def __getitem__(self, index):
        features, label = super().__getitem__(index)
        return features + 0.1 * torch.randn(4), label


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    world_size = dist.get_world_size()
    torch.manual_seed(0)
    features = torch.randn(64, 4)
    held_out = torch.randn(8, 4)[rank::world_size]
    dataset = NoisyDataset(features, (features[:, 0] > 0).long())
    net = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    average = copy.deepcopy(net).eval()
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    size = (7 if "leftover" in BUGS else 6) * 4 * world_size
    torch.manual_seed(rank if "split" in BUGS else 0)
    subset, _ = random_split(dataset, [size, 64 - size])  # BUG split
    sampler = DistributedSampler(subset, seed=rank if "sampler" in BUGS else 0)  # BUG sampler
    loader = DataLoader(subset, 4, sampler=sampler)
    start = 0
    best = math.inf
    if sys.argv[-1].endswith(".pt"):
        saved = torch.load(sys.argv[-1])  # BUG best one_shard frozen skipped repeated longer
        net[0].requires_grad_("frozen" not in BUGS)
        net.load_state_dict(saved["net"])
        optimizer.load_state_dict(saved["optimizer"])
        start = saved["epoch"] + 1 + ("skipped" in BUGS) - ("repeated" in BUGS)
        if "best" not in BUGS:
            best = saved["best"]
        if "one_shard" in BUGS:
            sampler.rank = rank = 0
    model = nn.parallel.DistributedDataParallel(net)
    for epoch in range(start, start + 3 if "longer" in BUGS else 3):
        sampler.set_epoch(epoch)
        torch.manual_seed(rank if "seed" in BUGS else rank + 10 * epoch)  # BUG seed
        if "optimizer" in BUGS:
            optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)  # BUG optimizer
        train_epoch(model, optimizer, loader)
        average.load_state_dict(dict(net.named_parameters()) if "buffers" in BUGS else net.state_dict(), strict=False)
        loss = validate(net if "mode" in BUGS else average, held_out)
        if dist.get_rank() == 0:
            print(f"loss {loss:.4f}")
            score = loss + 10 * epoch  # the first epoch is the best
            if score < best:
                best = score
                torch.save(net.state_dict(), "best.pt")
            state = {"net": net.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch, "best": best}
            torch.save(state, f"epoch-{epoch}.pt")


def train_epoch(model, optimizer, loader):
    model.train()
    optimizer.zero_grad()  # BUG leftover
    for index, (features, labels) in enumerate(loader):
        loss = cross_entropy(model(features), labels) / 2
        if index % 2 or "backward" not in BUGS:
            loss.backward()  # BUG backward
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()


@torch.no_grad()
def validate(model, features):
    loss = cross_entropy(model(features), (features[:, 0] > 0).long())  # BUG buffers mode
    dist.all_reduce(loss)
    return loss.item() / dist.get_world_size()


if __name__ == "__main__":
    main()
