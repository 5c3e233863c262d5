"""PipeDream-2BW: a 1F1B pipeline that never drains, with two versions of each stage's weights. Uses only PyTorch.

Run it with `torchrun --nproc-per-node 2 examples/pipeline_2bw.py`.

Every gradient is one step stale: w[t + 1] = w[t] - lr * g(w[t - 1]). Source: Narayanan et al. (arXiv 2006.09503).
"""

import copy
from collections import deque

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F


class DoubleBufferedStage:
    """This rank's stage of a pipeline. `module` must keep the shape of its input, and have no buffers that change."""

    def __init__(self, module, make_optimizer):
        self.rank, self.later_stages = dist.get_rank(), dist.get_world_size() - dist.get_rank() - 1
        self.versions = nn.ModuleList([module, copy.deepcopy(module)])  # batch t uses version t % 2
        self.optimizer = make_optimizer(self.versions.parameters())
        for first, second in zip(*(version.parameters() for version in self.versions), strict=True):
            self.optimizer.state[second] = self.optimizer.state[first]
        self.in_flight, self.sends, self.losses = deque(), {}, []

    def train_batches(self, inputs, targets):
        """Train on tensors of shape `(steps, micro-batches, samples, features)`, and return the final module."""
        steps, per_step = inputs.shape[:2]
        if per_step < dist.get_world_size():
            raise ValueError(f"two weight versions need {dist.get_world_size()} micro-batches or more, not {per_step}")
        for index in range(steps * per_step + self.later_stages):
            step, microbatch = divmod(index, per_step)
            if step < steps:
                self.run_forward(self.versions[step % 2], inputs[step, microbatch], targets[step, microbatch])
            step, microbatch = divmod(index - self.later_stages, per_step)
            if step >= 0:
                self.run_backward(1 / per_step)
                if microbatch == per_step - 1:
                    self.replace_older_version(step)
        for send in self.sends.values():
            send.wait()
        return self.versions[(steps - 1) % 2]

    def run_forward(self, module, inputs, targets):
        if self.rank:
            inputs = receive_like(inputs, self.rank - 1).requires_grad_()
        outputs = module(inputs)
        if self.later_stages:
            self.start_send(outputs.detach(), self.rank + 1)
        else:
            outputs = F.mse_loss(outputs, targets)
            self.losses.append(outputs.item())
        self.in_flight.append((inputs, outputs))

    def run_backward(self, loss_weight):
        inputs, outputs = self.in_flight.popleft()
        outputs.backward(receive_like(outputs, self.rank + 1) if self.later_stages else outputs.new_tensor(loss_weight))
        if self.rank:
            self.start_send(inputs.grad, self.rank - 1)

    def replace_older_version(self, step):
        # Micro-batches in flight use the newer version. It has no gradients yet, so the optimizer skips it.
        self.versions[step % 2].load_state_dict(self.versions[(step + 1) % 2].state_dict())
        self.optimizer.step()
        self.optimizer.zero_grad()

    def start_send(self, tensor, rank):
        if rank in self.sends:
            self.sends[rank].wait()
        self.sends[rank] = dist.isend(tensor, rank)


def receive_like(tensor, rank):
    received = torch.empty_like(tensor)
    dist.recv(received, rank)
    return received


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    module = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 16))
    stage = DoubleBufferedStage(module, lambda parameters: torch.optim.AdamW(parameters, lr=0.003))
    inputs = torch.randn(40, dist.get_world_size(), 32, 16, generator=torch.Generator().manual_seed(0))
    stage.train_batches(inputs, inputs.flip(-1))
    if stage.losses:
        print(f"loss {stage.losses[0]:.4f} at first, {stage.losses[-1]:.4f} after {len(inputs)} steps")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
