"""The rule of `ddp:delay=1` in plain PyTorch and one process. Nothing here imports geartrain."""

import copy

import torch


def train(model, optimizers, schedulers, steps, *, loss, clip=lambda model: None, pauses=(), after_step=None, ahead=()):
    """Return the shared weights after each step.

    Args:
        steps: For each step, each worker's share of the batch and its samples, in a list or by the worker's name.
            A worker that had none in the step before takes no provisional step.
        loss: Takes the model and such samples.
        pauses: The indices of the steps that wait for their own mean. The last one always does.
        ahead: Pairs of a step and a worker that alone has applied the mean in flight before it, as for a checkpoint.
    """
    parameters = list(model.parameters())
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]

    def update(gradients, rates):
        if not gradients or not all(gradient.isfinite().all() for gradient in gradients):
            return
        current = [group["lr"] for group in groups]
        for group, rate in zip(groups, rates, strict=True):
            group["lr"] = rate
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient.clone()
        clip(model)
        for optimizer in optimizers:
            optimizer.step()
        for group, rate in zip(groups, current, strict=True):
            group["lr"] = rate

    for optimizer in optimizers:
        optimizer.step()  # without gradients, so that the schedulers do not warn
    history = []
    in_flight = None
    for step, workers in enumerate(steps):
        workers = workers if isinstance(workers, dict) else dict(enumerate(workers))
        own = {}
        for rank, (_, samples) in workers.items():
            weights = [parameter.detach().clone() for parameter in parameters]
            states = [copy.deepcopy(optimizer.state_dict()) for optimizer in optimizers]
            if in_flight is not None and (step, rank) in ahead:
                update(in_flight["mean"], in_flight["rates"])
            elif in_flight is not None and rank in in_flight["own"]:
                update(in_flight["own"][rank], in_flight["rates"])
            own[rank] = torch.autograd.grad(loss(model, samples), parameters)
            for parameter, values in zip(parameters, weights, strict=True):
                parameter.data.copy_(values)
            for optimizer, state in zip(optimizers, states, strict=True):
                optimizer.load_state_dict(state)
            groups[:] = [group for optimizer in optimizers for group in optimizer.param_groups]
        shares = [share for share, _ in workers.values()]
        mean = [sum(share * x for share, x in zip(shares, xs, strict=True)) for xs in zip(*own.values(), strict=True)]
        if in_flight is not None:
            update(in_flight["mean"], in_flight["rates"])
        in_flight = {"own": own, "mean": mean, "rates": [group["lr"] for group in groups]}
        if step in pauses or step == len(steps) - 1:
            update(in_flight["mean"], in_flight["rates"])
            in_flight = None
        if after_step is not None:
            with torch.no_grad():
                after_step(model, step)
        for scheduler in schedulers:
            scheduler.step()
        history.append([parameter.detach().clone() for parameter in parameters])
    return history
