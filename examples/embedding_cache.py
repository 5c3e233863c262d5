"""An embedding table in host memory or on disk, with its recently used rows on the device.

Run it with `python examples/embedding_cache.py [FILE]`. With FILE, the table is kept in that new NumPy file.
"""

import sys
from collections import OrderedDict
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

NUM_ROWS, WIDTH, CACHE_ROWS = 100_000, 16, 5_000


class CachedEmbedding(nn.Module):
    """Trains the host tensor `table` of shape `(rows, width)` through a write-back LRU cache of `cache_rows` rows.

    A cache slot holds different rows over time. So use one process, one call per optimizer step, and SGD without
    momentum or weight decay. Save the result of `flush_to_host`, not the state dict.
    """

    def __init__(self, table, cache_rows):
        super().__init__()
        self.table = table  # not a buffer, so that `to(device)` leaves it on the host
        self.cache = nn.Parameter(table[:cache_rows].clone())
        self.slot_by_row = OrderedDict((row, row) for row in range(len(self.cache)))
        self.num_lookups = self.num_fetches = 0

    def forward(self, indices):
        rows, positions = indices.unique(return_inverse=True)
        self.num_lookups += indices.numel()
        slots = torch.tensor(self.fetch_rows(rows.tolist()))
        return F.embedding(slots[positions.cpu()].to(self.cache.device), self.cache)

    @torch.no_grad()
    def fetch_rows(self, rows):
        """Bring distinct `rows` into the cache, and return their slots."""
        if len(rows) > len(self.cache):
            raise ValueError(f"the batch uses {len(rows)} rows, but cache_rows is {len(self.cache)}; raise it")
        missing = []
        for row in rows:
            if row in self.slot_by_row:
                self.slot_by_row.move_to_end(row)
            else:
                missing.append(row)
        evicted = dict(self.slot_by_row.popitem(last=False) for _ in missing)
        slots = list(evicted.values())
        self.table[list(evicted)] = self.cache[slots].cpu()
        self.cache[slots] = self.table[missing].to(self.cache.device)
        self.slot_by_row.update(zip(missing, slots, strict=True))
        self.num_fetches += len(missing)
        return [self.slot_by_row[row] for row in rows]

    @torch.no_grad()
    def flush_to_host(self):
        """Write the cached rows back, and return the whole table."""
        self.table[list(self.slot_by_row)] = self.cache[list(self.slot_by_row.values())].cpu()
        return self.table


def create_table_file(path, shape):
    """Return a tensor of zeros that is backed by a new .npy file. The operating system pages its rows in and out."""
    Path(path).touch(exist_ok=False)
    return torch.from_numpy(np.lib.format.open_memmap(path, "w+", np.float32, shape))


def train_embedding(embedding, steps=100):
    """Train on indices that follow Zipf's law with exponent 1.2."""
    generator = torch.Generator().manual_seed(0)
    popularity = (torch.randperm(NUM_ROWS, generator=generator) + 1.0) ** -1.2
    optimizer = torch.optim.SGD(embedding.parameters(), lr=1.0)
    for indices in popularity.multinomial(steps * 1024, replacement=True, generator=generator).split(1024):
        optimizer.zero_grad()
        (embedding(indices) - 1).square().mean().backward()
        optimizer.step()


if __name__ == "__main__":
    table = create_table_file(sys.argv[1], (NUM_ROWS, WIDTH)) if sys.argv[1:] else torch.empty(NUM_ROWS, WIDTH)
    cached = CachedEmbedding(table.normal_(), CACHE_ROWS).to("cuda" if torch.cuda.is_available() else "cpu")
    train_embedding(cached)
    cached.flush_to_host()
    print(f"{cached.cache.nbytes / cached.table.nbytes:.0%} of the table is on the device")
    print(f"{cached.num_fetches / cached.num_lookups:.0%} of the lookups fetched a row")
