"""Tasks whose samples differ in shape: sequences, trees and graphs. The models are ordinary PyTorch modules.

geartrain train --task examples/dynamic_models.py:trees --strategy ampnet --workers 2 --batch 8 --steps 60
"""

import random

import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt

NUM_CLASSES = 4
BUCKET_SIZE = 32  # a sample holds this many sequences of one length, or trees of one shape


class SequenceRNN(nn.Module):
    """Classifies sequences of digits, given as a tensor of shape `(length, bucket)`."""

    def __init__(self, width):
        super().__init__()
        self.embed = nn.Embedding(NUM_CLASSES, width)
        self.cell = nn.RNNCell(width, width)
        self.head = nn.Linear(width, NUM_CLASSES)

    def forward(self, digits):
        state = torch.zeros(digits.shape[1], self.cell.hidden_size, device=digits.device)
        for position in digits:
            state = self.cell(self.embed(position), state)
        return self.head(state)


class TreeNetwork(nn.Module):
    """Evaluates a tree that is either a tensor of digits or `(operator, left, right)`."""

    def __init__(self, width):
        super().__init__()
        self.embed = nn.Embedding(NUM_CLASSES, width)
        self.cells = nn.ModuleDict({name: mlp(2 * width, width) for name in ("min", "max")})
        self.head = nn.Linear(width, NUM_CLASSES)

    def encode(self, tree):
        if isinstance(tree, torch.Tensor):
            return self.embed(tree)
        operator, left, right = tree
        return self.cells[operator](torch.cat([self.encode(left), self.encode(right)], dim=1))

    def forward(self, tree):
        return self.head(self.encode(tree))


class GatedGraphNetwork(nn.Module):
    """Classifies the vertices of a graph after two rounds of messages along two types of edges."""

    def __init__(self, width):
        super().__init__()
        self.embed = nn.Embedding(NUM_CLASSES, width)
        self.edge_types = nn.ModuleList(nn.Linear(width, width) for _ in range(2))
        self.cell = nn.GRUCell(width, width)
        self.head = nn.Linear(width, NUM_CLASSES)

    def forward(self, graph):
        colors, neighbors = graph
        state = self.embed(colors)
        for _ in range(2):
            first, second = (layer(state[ends]) for layer, ends in zip(self.edge_types, neighbors, strict=True))
            state = self.cell(first + second, state)
        return self.head(state)


def mlp(inputs, width):
    return nn.Sequential(nn.Linear(inputs, width), nn.ReLU(), nn.Linear(width, width))


def random_integers(rng, limit, count):
    return torch.tensor(rng.choices(range(limit), k=count), dtype=torch.long)


def random_sequences(rng):
    """Return sequences of zero to five digits, and the largest digit of each (0 if it is empty)."""
    digits = random_integers(rng, NUM_CLASSES, rng.randint(0, 5) * BUCKET_SIZE).view(-1, BUCKET_SIZE)
    return digits, F.pad(digits, (0, 0, 0, 1)).amax(0)


def random_trees(rng, num_leaves=None):
    """Return expressions of min and max over two to six digits, and their values."""
    num_leaves = num_leaves or rng.randint(2, 6)
    if num_leaves == 1:
        digits = random_integers(rng, NUM_CLASSES, BUCKET_SIZE)
        return digits, digits
    operator, num_left = rng.choice(["min", "max"]), rng.randrange(1, num_leaves)
    left, left_value = random_trees(rng, num_left)
    right, right_value = random_trees(rng, num_leaves - num_left)
    return (operator, left, right), getattr(torch, operator)(left_value, right_value)


def random_graph(rng):
    """Return a graph of 10 to 40 vertices, and the color that each reaches by following one edge of each type."""
    size = rng.randint(10, 40)
    colors, neighbors = random_integers(rng, NUM_CLASSES, size), random_integers(rng, size, 2 * size).view(2, size)
    return (colors, neighbors), colors[neighbors[1][neighbors[0]]]


def mean_loss(model, samples):
    return sum(F.cross_entropy(model(inputs), labels) for inputs, labels in samples) / len(samples)


def accuracy(model, samples):
    correct = torch.cat([model(inputs).argmax(1) == labels for inputs, labels in samples])
    return {"accuracy": (correct.float().mean(), len(correct))}


def make_task(model, random_sample, optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.005)):
    rng = random.Random(0)
    samples = [random_sample(rng) for _ in range(288)]
    return gt.Task(
        model=model,
        train_data=samples[:256],
        eval_data=samples[256:],
        loss=mean_loss,
        metrics=accuracy,
        optimizer=optimizer,
        collate_fn=list,  # the shapes differ, so a batch is a list of samples
        split_batch=lambda samples, start, stop: samples[start:stop],
    )


def sequences(width=32, **options):
    return make_task(lambda: SequenceRNN(width), random_sequences, **options)


def trees(width=32, **options):
    return make_task(lambda: TreeNetwork(width), random_trees, **options)


def graphs(width=32, **options):
    return make_task(lambda: GatedGraphNetwork(width), random_graph, **options)
