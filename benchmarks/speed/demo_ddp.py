"""The demo's job under PyTorch's DDP, for torchrun. It runs in the demo's project, beside `char_lm.py`."""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist
from char_lm import BATCH_SIZE, EPOCHS, CharLM, next_byte_loss, read_windows
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


def main(train_path: str, held_out_path: str) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = CharLM()
    wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
    windows = read_windows(train_path)
    sampler = DistributedSampler(windows, drop_last=True)
    loader = DataLoader(windows, BATCH_SIZE // dist.get_world_size(), sampler=sampler, drop_last=True)
    num_steps = EPOCHS * len(loader)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, num_steps)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            loss = next_byte_loss(wrapped, batch)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            print(f"step {scheduler.last_epoch}/{num_steps}  loss {loss.item():.3f}")
    if dist.get_rank() == 0:
        with torch.no_grad():
            print(f"held-out loss {next_byte_loss(model, read_windows(held_out_path)):.4f}")
        torch.save(model.state_dict(), "model.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
