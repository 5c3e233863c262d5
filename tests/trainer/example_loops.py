"""Ordinary training scripts. Each takes `attach` as an argument, and runs as plain PyTorch with `Unattached`.

They call `on_batch(job, rows)` before each forward pass, and return all values that must be equal on all workers.
"""

import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, softplus
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

ROWS = 61  # so that the last batch has a single sample
INPUTS = torch.randn(ROWS, 4, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS.sin()
DATASET = TensorDataset(torch.arange(ROWS))


class Unattached:
    """Turns the lines that use the job back into those of a single-process script."""

    is_main = True

    def __init__(self, *args, **options):
        self.share = slice(None)

    def shard(self, loader, **options):
        return loader

    def epochs(self, *bounds):
        return range(*bounds)

    def steps(self, count, batch_size, **options):
        return range(count)

    def set_loss_denominator(self, count):
        pass

    def mean(self, value, weight=1):
        return value

    def track(self, **values):
        pass

    def metrics(self):
        return {}

    def finish(self):
        pass


class ShuffledStream(IterableDataset):
    def __iter__(self):
        return (DATASET[row] for row in torch.randperm(ROWS))


def ignore_batch(job, rows):
    pass


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))


def flat_weights(*models):
    return nn.utils.parameters_to_vector(nn.ModuleList(models).parameters()).detach()


class TwoPhases(torch.optim.Optimizer):
    """The loop never calls its `step`. It climbs along the gradient, and descends with the gradient from there."""

    def __init__(self, parameters):
        self.base = torch.optim.SGD(parameters, 0.05, 0.9)
        super().__init__(self.base.param_groups, {})

    def train_on(self, compute_loss):
        parameters = self.param_groups[0]["params"]
        self.zero_grad()
        compute_loss().backward()
        moves = [0.1 * parameter.grad for parameter in parameters]
        for parameter, move in zip(parameters, moves, strict=True):
            parameter.data += move
        self.zero_grad()
        compute_loss().backward()
        for parameter, move in zip(parameters, moves, strict=True):
            parameter.data -= move
        self.base.step()


class Shrinking(torch.optim.Optimizer):
    """Skips `Optimizer.__init__`, so it takes no hooks. It shrinks the weights after each step."""

    def __init__(self, parameters):
        self.base = torch.optim.SGD(parameters, 0.05, 0.9)
        self.param_groups, self.defaults, self.state = self.base.param_groups, self.base.defaults, self.base.state

    def state_dict(self):
        return self.base.state_dict()

    def zero_grad(self, set_to_none=True):
        self.base.zero_grad(set_to_none)

    def train_on(self, compute_loss):
        self.zero_grad()
        compute_loss().backward()
        self.base.step()
        for parameter in self.param_groups[0]["params"]:
            parameter.data *= 0.99


def wrapper_loop(attach, wrapper, **shard_options):
    """Return the weights after training with one of those two, and the job's steps."""
    model = make_model()
    optimizer = wrapper(model.parameters())
    job = attach(model, optimizer)
    loader = job.shard(DataLoader(range(48), 12), **shard_options)
    for _ in job.epochs(2):
        for rows in loader:
            optimizer.train_on(lambda rows=rows: mse_loss(model(INPUTS[rows]), TARGETS[rows]))
    job.finish()
    return flat_weights(model), getattr(job, "step", None)


def epoch_loop(attach, on_batch=ignore_batch, *, dataset=DATASET, accumulate=1, loader_workers=0, **shard_options):
    """Two optimizers, a schedule per step and one per epoch, clipping, and a moving average."""
    model = make_model()
    average = torch.optim.swa_utils.AveragedModel(model)
    optimizers = [torch.optim.SGD(model[0].parameters(), 0.1, 0.9), torch.optim.AdamW(model[2].parameters(), 0.01)]
    per_step = torch.optim.lr_scheduler.CosineAnnealingLR(optimizers[0], 30)
    per_epoch = torch.optim.lr_scheduler.ExponentialLR(optimizers[1], 0.7)
    loader = DataLoader(dataset, 12, shuffle=dataset is DATASET, num_workers=loader_workers)
    job = attach(model, optimizers, schedulers=[per_step, per_epoch], state=[average], num_microbatches=accumulate)
    loader = job.shard(loader, **shard_options)
    for _ in job.epochs(5):
        for index, (rows,) in enumerate(loader):
            on_batch(job, rows)
            (mse_loss(model(INPUTS[rows]), TARGETS[rows]) / accumulate).backward()
            if (index + 1) % accumulate == 0:
                nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
                per_step.step()
                average.update_parameters(model)
        per_epoch.step()
    job.finish()
    return {"model": flat_weights(model), "average": flat_weights(average), "lr": per_epoch.get_last_lr()}


def contrastive_loop(attach, on_batch=ignore_batch):
    """It accumulates four batches, and only three in the last step of an epoch."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    job = attach(model, optimizer, num_microbatches=4)
    batches = DataLoader(DATASET, 4, shuffle=True, drop_last=True)
    loader = job.shard(batches, coupled_loss=False)
    for epoch in job.epochs(6):
        for index, (rows,) in enumerate(loader):
            on_batch(job, rows)
            scores = model(INPUTS[rows]) @ TARGETS[rows].T
            # Only its first step shows that a loop can take whole batches.
            loss = cross_entropy(scores, torch.arange(len(rows))) if epoch else scores.diag().mean()
            (loss / 4).backward()
            if getattr(job, "ends_step", index % 4 == 3 or index == len(batches) - 1):
                nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                optimizer.step()
                optimizer.zero_grad()
    job.finish()
    return {"model": flat_weights(model)}


def gan(attach, on_batch=ignore_batch):
    generator = make_model()
    critic = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    critic_optimizer = torch.optim.Adam(critic.parameters(), 0.01)
    generator_optimizer = torch.optim.Adam(generator.parameters(), 0.01)
    job = attach([generator, critic], [generator_optimizer, critic_optimizer])
    for step in job.steps(24, batch_size=10):
        rows = torch.randint(ROWS, (10,), generator=torch.Generator().manual_seed(step))[job.share]
        on_batch(job, rows)
        fake = generator(INPUTS[rows])
        critic_optimizer.zero_grad()
        softplus(-critic(TARGETS[rows])).mean().backward()
        softplus(critic(fake.detach())).mean().backward()
        critic_optimizer.step()
        if step % 3 != 0:
            critic.requires_grad_(False)
            generator_optimizer.zero_grad()
            softplus(-critic(fake)).mean().backward()
            generator_optimizer.step()
            critic.requires_grad_(True)
    job.finish()
    return {"model": flat_weights(generator, critic)}


def scaled_loop(attach, on_batch=ignore_batch, *, has_scaler=True):
    """Its loss is a mean over a varying number of items per sample. With a scaler, step 15 overflows."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    scaler = torch.amp.GradScaler("cpu", enabled=has_scaler, growth_interval=4)
    job = attach(model, optimizer, scaler=scaler)
    for step in job.steps(24, batch_size=10):
        rows = torch.randint(ROWS, (10,), generator=torch.Generator().manual_seed(step))[job.share]
        on_batch(job, rows)
        mask = torch.arange(4) <= (rows % 4).unsqueeze(1)
        loss = mse_loss(model(INPUTS[rows])[mask], TARGETS[rows][mask])
        job.set_loss_denominator(mask.sum())
        if has_scaler and step == 15:
            loss = loss * 1e38
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        scaler.step(optimizer)
        scaler.update()
    job.finish()
    return {"model": flat_weights(model)}


def summed_loop(attach, on_batch=ignore_batch, *, accumulate=2, **shard_options):
    """A summed loss and a scaler. Unlike Adam or clipping, plain SGD does not hide the size of the gradients."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.003)
    scaler = torch.amp.GradScaler("cpu", growth_interval=4)
    job = attach(model, optimizer, scaler=scaler, num_microbatches=accumulate)
    loader = job.shard(DataLoader(DATASET, 12, shuffle=True), loss_reduction="sum", **shard_options)
    for _ in job.epochs(5):
        for index, (rows,) in enumerate(loader):
            on_batch(job, rows)
            scaler.scale(mse_loss(model(INPUTS[rows]), TARGETS[rows], reduction="sum")).backward()
            if (index + 1) % accumulate == 0:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    job.finish()
    return {"model": flat_weights(model)}


def summed_steps(attach, on_batch=ignore_batch):
    """A summed loss without a loader. The model is frozen between steps, as one half of a GAN may be."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.003)
    job = attach(model, optimizer, num_microbatches=2)
    for _ in job.steps(4, batch_size=10, loss_reduction="sum"):
        model.requires_grad_(True)
        optimizer.zero_grad()
        for batch in torch.arange(20).split(10):
            rows = batch[job.share]
            on_batch(job, rows)
            mse_loss(model(INPUTS[rows]), TARGETS[rows], reduction="sum").backward()
        optimizer.step()
        model.requires_grad_(False)
    job.finish()
    return {"model": flat_weights(model)}


SCRIPTS = {
    "epochs": epoch_loop,
    "accumulation": lambda *args: epoch_loop(*args, accumulate=2),
    "stream": lambda *args: epoch_loop(*args, dataset=ShuffledStream()),
    "gan": gan,
    "scaler": scaled_loop,
    "summed": summed_loop,
    "summed_steps": summed_steps,
}
