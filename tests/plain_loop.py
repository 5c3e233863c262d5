"""A plain single-process PyTorch training loop and a typical recipe. This module must not import geartrain."""

import torch


def train_plain(model, batches, loss_fn, make_optimizer, make_scheduler=None, max_grad_norm=None):
    """Train `model` in place, one step for each batch, and return the losses."""
    optimizer = make_optimizer(model)
    scheduler = make_scheduler(optimizer) if make_scheduler else None
    losses = []
    for batch in batches:
        model.zero_grad()
        output = loss_fn(model, batch)
        loss = output[0] if isinstance(output, tuple) else output
        loss.backward()
        if max_grad_norm is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
        optimizer.step()
        if scheduler:
            scheduler.step()
        losses.append(loss.item())
    return losses


def grouped_adamw(model):
    """Return AdamW with groups chosen by name and shape.

    The large `eps` keeps the update sensitive to the scale of the gradient, so that wrong clipping shows.
    """
    decayed, others = [], []
    for name, parameter in model.named_parameters():
        (decayed if parameter.dim() > 1 and "embed" not in name else others).append(parameter)
    groups = [{"params": decayed, "weight_decay": 0.3}, {"params": others, "weight_decay": 0.0, "lr": 0.02}]
    return torch.optim.AdamW(groups, lr=0.01, eps=1e-3)


def warmup_decay(optimizer):
    """Return a schedule whose learning rate differs in every step."""
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 2, 0.8 ** (step - 1)))


def padded_samples(count, seq_len, vocab_size):
    """Return right-padded token sequences of different lengths, with attention masks and labels."""
    generator, samples = torch.Generator().manual_seed(1), []
    for _ in range(count):
        mask = torch.arange(seq_len) < torch.randint(2, seq_len + 1, (), generator=generator)
        tokens = torch.randint(3, vocab_size, (seq_len,), generator=generator) * mask
        samples.append({"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)})
    return samples


def lm_loss(model, batch):
    """Return a causal language model's mean loss and the number of tokens that it averages."""
    return model(**batch).loss, (batch["labels"][:, 1:] != -100).sum()
