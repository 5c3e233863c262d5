"""Train a small language model on a text file. The five numbered lines let other machines help.

python char_lm.py train.txt held-out.txt           # alone
geartrain run char_lm.py train.txt held-out.txt    # on all machines of your pool
"""

import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import geartrain as gt  # 1

EPOCHS = 2
BATCH_SIZE = 256
SEQ_LEN = 48


class CharLM(nn.Module):
    """Maps bytes of shape (batch, length) to the logits of each next byte."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(256, 64)
        self.lstm = nn.LSTM(64, 256, batch_first=True)
        self.head = nn.Linear(256, 256)

    def forward(self, tokens):
        hidden, _ = self.lstm(self.embedding(tokens))
        return self.head(hidden)


def read_windows(path):
    tokens = torch.tensor(list(Path(path).read_bytes()))
    return tokens.unfold(0, SEQ_LEN + 1, SEQ_LEN)


def next_byte_loss(model, windows):
    logits = model(windows[:, :-1])
    return nn.functional.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


def main(train_path, held_out_path):
    torch.manual_seed(0)
    model = CharLM()
    loader = DataLoader(read_windows(train_path), BATCH_SIZE, shuffle=True, drop_last=True)
    num_steps = EPOCHS * len(loader)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, num_steps)

    job = gt.attach(model, optimizer, schedulers=[scheduler])  # 2
    loader = job.shard(loader)  # 3
    for _ in job.epochs(EPOCHS):  # 4
        for windows in loader:
            optimizer.zero_grad()
            loss = next_byte_loss(model, windows)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            print(f"step {scheduler.last_epoch}/{num_steps}  loss {loss.item():.3f}")
    job.finish()  # 5

    if job.is_main:
        with torch.no_grad():
            print(f"held-out loss {next_byte_loss(model, read_windows(held_out_path)):.4f}")
        torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
