"""3-D tensor parallelism: a cube of ranks splits all three dimensions of each matrix product. Uses only PyTorch.

Run it with `torchrun --nproc-per-node 8 examples/tensor_parallel_3d.py`.

Source: Bian et al. (arXiv 2105.14450).
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh


def local_block(matrix, row_group, subrow_group, column_group):
    """Return this rank's block of `matrix`, whose rows are split over two process groups and columns over a third."""
    for group, dim in ((row_group, 0), (subrow_group, 0), (column_group, 1)):
        matrix = matrix.unflatten(dim, (group.size(), -1)).select(dim, group.rank())
    return matrix.clone(memory_format=torch.contiguous_format)


def all_gather_rows(block, group):
    blocks = [block.new_empty(block.shape) for _ in range(group.size())]
    dist.all_gather(blocks, block.contiguous(), group=group)
    return torch.cat(blocks)


def reduce_scatter_rows(partial_sums, group):
    blocks = list(partial_sums.chunk(group.size()))
    total = torch.empty_like(blocks[0])
    dist.reduce_scatter(total, blocks, group=group)
    return total


class Matmul3D(torch.autograd.Function):
    """Gathers each operand along one axis of the cube, and sums the product along the third. Saves only blocks."""

    @staticmethod
    def forward(ctx, inputs, weight, groups):
        ctx.save_for_backward(inputs, weight)
        token_group, in_group, out_group = ctx.groups = groups
        return reduce_scatter_rows(all_gather_rows(inputs, out_group) @ all_gather_rows(weight, token_group), in_group)

    @staticmethod
    def backward(ctx, gradient):
        (inputs, weight), (token_group, in_group, out_group) = ctx.saved_tensors, ctx.groups
        gradient = all_gather_rows(gradient, in_group)
        input_gradient = reduce_scatter_rows(gradient @ all_gather_rows(weight, token_group).T, out_group)
        return input_gradient, reduce_scatter_rows(all_gather_rows(inputs, out_group).T @ gradient, token_group), None


class Linear3D(nn.Module):
    """Multiplies `local_block(inputs, token_group, out_group, in_group)` by a `(in_features, out_features)` weight.

    The output has `in_group` and `out_group` swapped, so the next layer must swap them too.
    """

    def __init__(self, weight, token_group, in_group, out_group):
        super().__init__()
        self.groups = token_group, in_group, out_group
        self.weight = nn.Parameter(local_block(weight, in_group, token_group, out_group))

    def forward(self, inputs):
        return Matmul3D.apply(inputs, self.weight, self.groups)


def main():
    dist.init_process_group("gloo")
    side = round(dist.get_world_size() ** (1 / 3))
    if side**3 != dist.get_world_size():
        raise SystemExit(f"{dist.get_world_size()} ranks do not form a cube; use 8 or 27")
    x, y, z = init_device_mesh("cpu", (side, side, side)).get_all_groups()
    torch.manual_seed(0)
    up, down = torch.randn(72, 288) / 8, torch.randn(288, 72) / 16
    model = nn.Sequential(Linear3D(up, x, y, z), nn.ReLU(), Linear3D(down, x, z, y))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(10):
        inputs = local_block(torch.randn(36, 72), x, z, y)
        loss = (model(inputs) - inputs).square().mean() / dist.get_world_size()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        dist.all_reduce(loss.detach())
        if dist.get_rank() == 0 and step % 5 == 4:
            print(f"step {step + 1:2d}  loss {loss.item():.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
