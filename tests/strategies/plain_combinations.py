"""`ddp` and `local_sgd` with all their options, in plain PyTorch and one process. Nothing here imports geartrain.

It follows the formulas in the docstrings. `options` is a namespace that has a value for every option.
"""

import copy
import hashlib
import math

import torch
from torch import nn

LEARNING_RATE = 0.1
MOMENTUM = 0.5


def flatten(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def unflatten(flat, like):
    parts = flat.split([tensor.numel() for tensor in like])
    return [part.view_as(tensor) for part, tensor in zip(parts, like, strict=True)]


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM)


def largest(x, count):
    mask = torch.zeros_like(x, dtype=torch.bool)
    mask[x.abs().topk(count).indices] = True
    return mask


def assert_next_level(x, rounded, step):
    """Stochastic rounding gives one of the two multiples of `step` that are next to a value."""
    assert ((rounded - x).abs() <= step * (1 + 1e-6)).all()
    levels = (rounded / step).nan_to_num(nan=0.0)  # a change of zero has a step of zero
    torch.testing.assert_close(rounded, levels.round() * step, rtol=1e-6, atol=0)


def round_rotated(x, block_size):
    """Round one tensor's values to 16 levels after a rotation, and keep their component along `x`."""
    hadamard = torch.tensor([[(-1.0) ** (i & j).bit_count() for j in range(block_size)] for i in range(block_size)])
    signs = torch.tensor([1.0, *((-1.0) ** coin for coin in hashlib.shake_128(b"signs").digest(block_size - 1))])
    rotation = (signs[:, None] * hadamard).to(x.dtype)
    rounded = []
    for block in nn.functional.pad(x, (0, -len(x) % block_size)).split(block_size):
        if block.any():
            y = block @ rotation
            levels = (y / (0.335 * y.square().mean().sqrt())).floor().clamp(-8, 7) + 0.5
            scale = y.dot(y) / y.dot(levels) / block_size
            block = levels @ rotation.T * scale.bfloat16().to(x.dtype)
        rounded.append(block)
    return torch.cat(rounded)


class Bucket:
    """Combines the workers' values of some tensors.

    Args:
        draws: Tells how a random codec's coins fell for given values. The outcome must be one that the formula allows.
    """

    def __init__(self, options, tensors, shares, draws):
        self.options = options
        self.tensors = tensors
        self.shares = shares
        self.draws = draws
        self.residuals = [torch.zeros_like(flatten(tensors)) for _ in shares]
        self.velocities = [torch.zeros_like(flatten(tensors)) for _ in shares]
        self.count = max(1, math.floor(options.density * len(flatten(tensors))))
        self.factors = {}

    def combine(self, values, momentum=None):
        options = self.options
        if options.aggregator == "mean":
            values = [share * x for share, x in zip(self.shares, values, strict=True)]
        if options.rotates:
            by_tensor = zip(*(unflatten(x, self.tensors) for x in values), strict=True)
            return torch.cat([self.combine_rotated([x.flatten() for x in own]) for own in by_tensor])
        if momentum is not None:
            self.velocities = [momentum * v + x for v, x in zip(self.velocities, values, strict=True)]
            values = self.velocities
        if options.error_feedback:
            values = [x + residual for x, residual in zip(values, self.residuals, strict=True)]
        sent = self.project(values) if options.codec == "low_rank" else [self.compress(x, values) for x in values]
        if momentum is not None and options.codec == "top_k":
            self.velocities = [v * (x == 0) for v, x in zip(self.velocities, sent, strict=True)]
        self.residuals = [x - rounded for x, rounded in zip(values, sent, strict=True)]
        if options.exchange == "gtopk_tree":
            return self.merge_in_tree(sent)
        result = sum(sent) if options.aggregator == "mean" else torch.stack(sent).quantile(0.5, dim=0)
        if options.exchange == "all_to_all":
            return self.round_again(result)
        if options.exchange == "server" and options.codec in ("int8", "int4", "qsgd") and not options.error_feedback:
            return self.compress(result, [result])
        return result.sign() if options.codec == "sign" else result

    def combine_rotated(self, values):
        """Each tensor is padded to whole blocks. An all-to-all rounds the padding's error again, a server does not."""
        options = self.options
        numel = len(values[0])
        sent = torch.stack([round_rotated(x, options.block_size) for x in values])
        result = sent.sum(0) if options.aggregator == "mean" else sent.quantile(0.5, dim=0)
        if options.exchange == "all_to_all":
            result = round_rotated(result, options.block_size)
        elif options.exchange == "server":
            result = round_rotated(result[:numel], options.block_size)
        return result[:numel]

    def round_again(self, result):
        rounded = self.compress(result, [result])
        block = self.options.block_size
        part = math.ceil(len(result) / (block * len(self.shares))) * block
        owners = torch.arange(len(result)) // part
        for rank, residual in enumerate(self.residuals):
            residual += (result - rounded) * (owners == rank)
        return rounded

    def merge_in_tree(self, sent):
        level = sent
        while len(level) > 1:
            sums = [sum(level[first : first + 2]) for first in range(0, len(level), 2)]
            level = [x * largest(x, self.count) for x in sums]
        for residual, x in zip(self.residuals, sent, strict=True):
            residual += x * (level[0] == 0)
        return level[0]

    def compress(self, x, all_values):
        codec = self.options.codec
        if codec == "none":
            return x
        if codec in ("fp16", "bf16"):
            return x.to(torch.float16 if codec == "fp16" else torch.bfloat16).to(x.dtype)
        if codec in ("int8", "int4", "qsgd"):
            return torch.cat([self.round_block(block) for block in x.split(self.options.block_size)])
        if codec == "top_k":
            return x * largest(x, self.count)
        if codec == "random_k":
            masks = [self.draws.decoded(values) != 0 for values in all_values]
            assert all(torch.equal(mask, masks[0]) for mask in masks) and masks[0].sum() == self.count
            return x * masks[0] * (1 if self.options.error_feedback else len(x) / self.count)
        signs = torch.where(x >= 0, 1.0, -1.0).to(x.dtype)
        if codec == "sign":
            return signs
        if codec == "scaled_sign":
            return signs * flatten(part.abs().mean().expand_as(part) for part in unflatten(x, self.tensors))
        magnitudes = torch.stack(all_values).abs().amax(0) if codec == "terngrad_shared" else x.abs()
        step = flatten(part.max().expand_as(part) for part in unflatten(magnitudes, self.tensors))
        rounded = self.draws.decoded(x)
        assert_next_level(x, rounded, step)
        return rounded

    def round_block(self, block):
        if not block.any():
            return block
        if self.options.codec == "qsgd":
            rounded = self.draws.decoded(block)
            assert_next_level(block, rounded, block.norm() / self.options.levels)
            return rounded
        step = block.abs().max() / (127 if self.options.codec == "int8" else 7)
        return (block / step).round() * step

    def project(self, values):
        """One power iteration of rank 1. Only its first direction is random."""
        workers = [unflatten(x.clone(), self.tensors) for x in values]
        matrices = [index for index, tensor in enumerate(self.tensors) if tensor.dim() == 2]
        for position, index in enumerate(matrices):
            total = sum(tensors[index] for tensors in workers)
            if index in self.factors:
                left = total @ self.factors[index]
            else:
                left = sum(self.draws.statistic(x) for x in values).view(len(matrices), -1)[position]
            left = left / left.norm()
            self.factors[index] = total.T @ left
            for tensors in workers:
                tensors[index] = torch.outer(left, left @ tensors[index])
        return [flatten(tensors) for tensors in workers]


def backward(model, inputs, targets):
    model.zero_grad()
    loss = nn.functional.mse_loss(model(inputs), targets)
    loss.backward()
    return loss.item()


def train_ddp(options, model, steps, shares, draws):
    """Return each step's losses and the final weights. `steps` has each step's inputs and targets of each worker."""
    optimizer = build_optimizer(model)
    momentum = None
    if options.momentum_correction:
        momentum = MOMENTUM
        optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    params = list(model.parameters())[::-1]  # the order of backward
    groups = [params] if options.bucket_size == "none" else [[param] for param in params]
    buckets = [Bucket(options, group, shares, draws) for group in groups]
    in_flight = []

    def apply_oldest():
        set_gradients(in_flight.pop(0))
        optimizer.step()

    def set_gradients(flats):
        for group, flat in zip(groups, flats, strict=True):
            for param, gradient in zip(group, unflatten(flat, group), strict=True):
                param.grad = gradient

    losses = []
    gradients = []
    for batches in steps:
        losses.append([])
        own_gradients = gradients
        gradients = []
        for rank, batch in enumerate(batches):
            shared = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
            if in_flight and options.looks_ahead:
                set_gradients(own_gradients[rank])
                optimizer.step()
            losses[-1].append(backward(model, *batch))
            gradients.append([flatten(param.grad for param in group) for group in groups])
            model.load_state_dict(shared[0])
            optimizer.load_state_dict(shared[1])
        in_flight.append(
            [bucket.combine(values, momentum) for bucket, *values in zip(buckets, *gradients, strict=True)]
        )
        if len(in_flight) > options.delay:
            apply_oldest()
    if in_flight:
        apply_oldest()
    return losses, flatten(model.parameters())


class Fragment:
    """Some tensors of every worker's model, and the shared values that belong to them."""

    def __init__(self, options, replicas, shares, draws):
        self.options = options
        self.replicas = replicas
        self.bucket = Bucket(options, replicas[0], shares, draws)
        self.shared = flatten(replicas[0])
        self.outer = self.build_outer_optimizer()
        self.due = None
        self.is_sent = True

    def build_outer_optimizer(self):
        name = self.options.outer_optimizer
        rate = self.options.outer_lr
        momentum = self.options.outer_momentum
        if name == "sgd":
            return torch.optim.SGD([self.shared], lr=rate or 1.0, momentum=momentum or 0.0)
        if name == "nesterov":
            return torch.optim.SGD([self.shared], lr=rate or 0.7, momentum=momentum or 0.9, nesterov=True)
        if name == "adam":
            return torch.optim.Adam([self.shared], lr=rate or 0.01, betas=(momentum or 0.9, 0.99), eps=1e-3)
        return torch.optim.RMSprop([self.shared], lr=rate or 0.01, momentum=momentum or 0.0)

    def send(self, due):
        self.snapshots = [flatten(tensors) for tensors in self.replicas]
        self.shared.grad = self.bucket.combine([self.shared - own for own in self.snapshots])
        self.due = due
        self.is_sent = True

    def merge(self, kept):
        self.outer.step()
        self.due = None
        for tensors, snapshot in zip(self.replicas, self.snapshots, strict=True):
            own = flatten(tensors)
            if self.options.merge == "blend":
                merged = kept * own + (1 - kept) * self.shared
            else:
                merged = own + (1 - kept) * (self.shared - snapshot)
            for tensor, values in zip(tensors, unflatten(merged, tensors), strict=True):
                tensor.data.copy_(values)


def train_local_sgd(options, model, steps, shares, draws):
    """Like `train_ddp`. The model's tensors must fall into fragments of equal number and size."""
    models = [copy.deepcopy(model) for _ in shares]
    optimizers = [build_optimizer(own) for own in models]
    replicas = [list(own.parameters()) for own in models]
    if options.weights == "equal":
        shares = [1 / len(shares)] * len(shares)
    size = len(replicas[0]) // options.fragments
    fragments = []
    losses = []
    for step, batches in enumerate(steps, start=1 - options.warmup):
        if step == 1:
            for first in range(0, len(replicas[0]), size):
                tensors = [own[first : first + size][::-1] for own in replicas]  # in the order of backward
                fragments.append(Fragment(options, tensors, shares, draws))
        losses.append([backward(own, *batch) for own, batch in zip(models, batches, strict=True)])
        if step < 1:
            for params in zip(*replicas, strict=True):
                mean = sum(share * param.grad for share, param in zip(shares, params, strict=True))
                if options.aggregator == "median":
                    mean = torch.stack([param.grad for param in params]).quantile(0.5, dim=0)
                for param in params:
                    param.grad = mean.clone()
        for optimizer in optimizers:
            optimizer.step()
        for fragment in fragments:
            fragment.is_sent = False
            if fragment.due == step:
                fragment.merge(options.local_weight)
        for index, fragment in enumerate(fragments):
            start = 0
            if len(fragments) > 1:  # as in torchft, the rounds end at even intervals
                start = (index + 1) * options.period // len(fragments) - options.delay
            if (step - start) % options.period == 0:
                fragment.send(due=step + options.delay)
                if options.delay == 0:
                    fragment.merge(options.local_weight)
    for fragment in fragments:
        if fragment.due is not None:
            fragment.merge(options.local_weight)
        if not fragment.is_sent:
            fragment.send(due=None)
            fragment.merge(0.0)
    shared = [unflatten(fragment.shared, fragment.replicas[0])[::-1] for fragment in fragments]
    return losses, flatten(tensor for tensors in shared for tensor in tensors)
