"""A GPU training script that is slow for two common reasons. `--workers 8 --no-sync` repairs both.

geartrain simulate --cluster ethernet-10g --workers 2 examples/slow_step.py
"""

import argparse
import os
import time
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

MICRO_BATCHES = 4


class RemoteImages(Dataset):
    def __len__(self) -> int:
        return 256

    def __getitem__(self, index: int) -> torch.Tensor:
        time.sleep(0.002)  # stands for a read from network storage
        return torch.full((1024,), index / 256)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--no-sync", action="store_true")
    args = parser.parse_args()

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = DistributedDataParallel(nn.Linear(1024, 1024).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    dataset = RemoteImages()
    loader = DataLoader(dataset, batch_size=4, sampler=DistributedSampler(dataset), num_workers=args.workers)
    for index, images in enumerate(loader, start=1):
        is_last = index % MICRO_BATCHES == 0
        with model.no_sync() if args.no_sync and not is_last else nullcontext():
            loss = model(images.cuda()).square().mean()
            loss.backward()
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
