"""2-D tensor parallelism: weights and activations are both split into blocks on a square mesh. Uses only PyTorch.

Run it with `torchrun --nproc-per-node 4 examples/tensor_parallel_2d.py`.

The layout is that of Xu et al. (arXiv 2104.05343), with one all-gather per mesh axis in place of SUMMA's broadcasts.
"""

import math

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.utils.checkpoint import checkpoint

BLOCKS = (Shard(0), Shard(1))


def multiply_blocks(inputs, weight):
    """Compute block (i, j) of the product from block row i of `inputs` and block column j of `weight`."""
    block_row = inputs.redistribute(placements=(Shard(0), Replicate()))
    return block_row @ weight.redistribute(placements=(Replicate(), Shard(1)))


class Linear2D(nn.Module):
    """Multiplies `(tokens, in_features)` by a `weight` of `(in_features, out_features)`, all sharded as `BLOCKS`."""

    def __init__(self, weight, mesh):
        super().__init__()
        self.weight = nn.Parameter(distribute_tensor(weight, mesh, BLOCKS))

    def forward(self, inputs):
        # Save only the local blocks, and gather them again in backward.
        return checkpoint(multiply_blocks, inputs, self.weight, use_reentrant=False)


def main():
    dist.init_process_group("gloo")
    side = math.isqrt(dist.get_world_size())
    if side**2 != dist.get_world_size():
        raise SystemExit(f"{dist.get_world_size()} ranks do not form a square; use 4, 9 or 16")
    mesh = init_device_mesh("cpu", (side, side))
    torch.manual_seed(0)
    model = nn.Sequential(
        Linear2D(torch.randn(72, 288) / 8, mesh), nn.ReLU(), Linear2D(torch.randn(288, 72) / 16, mesh)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(10):
        inputs = distribute_tensor(torch.randn(36, 72), mesh, BLOCKS)
        loss = (model(inputs) - inputs).square().mean().full_tensor()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if dist.get_rank() == 0 and step % 5 == 4:
            print(f"step {step + 1:2d}  loss {loss.item():.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
