"""A script that runs and lowers its loss, but has two bugs. Find them with:

geartrain check examples/silent_bugs.py
"""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(128, 6)
dataset = TensorDataset(inputs, torch.tanh(inputs @ torch.randn(6, 2)))
loader = DataLoader(dataset, batch_size=16, sampler=DistributedSampler(dataset))
model = nn.Linear(6, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

for epoch in range(2):
    for x, y in loader:
        optimizer.zero_grad()
        loss = F.mse_loss(model(x), y)
        loss.backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
        optimizer.step()
    print(f"epoch {epoch}: loss {loss.item():.3f}")
dist.destroy_process_group()
