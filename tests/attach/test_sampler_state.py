"""What a late node gets of a script's own sampler."""

from collections import defaultdict

import numpy as np
import torch
from torch.utils.data import DataLoader

from geartrain.attach.data.batch_source import BatchSource, order_checksum
from geartrain.attach.data.sampler_state import SamplerState


class ClassSampler:
    def __init__(self):
        self.rows = defaultdict(lambda: [])  # which cannot be pickled
        self.rows.update({np.int64(0): [0, 1], np.int64(1): [2, 3]})
        self.order = torch.arange(4)
        self.tokens = np.zeros(3_000_000, np.int32)
        self.itself = []
        self.itself.append(self.itself)

    def shuffle(self):
        self.rows[0].reverse()
        self.order = self.order.roll(1)
        self.tokens += 1


def test_a_late_node_gets_the_indices_with_which_the_epoch_began_but_no_data():
    main, late = ClassSampler(), ClassSampler()
    sent, received = SamplerState([main], None), SamplerState([late], None)
    for epoch in range(2):
        sent.begin_epoch(epoch)
        main.shuffle()

    state = sent.state_dict(1)
    received.load_state_dict(state)
    received.begin_epoch(1)
    late.shuffle()
    assert late.rows == main.rows and late.rows[7] == []
    assert late.order.tolist() == main.order.tolist()
    assert len(state["values"]) < 1000


def test_an_order_without_the_global_generators_still_seeds_them():
    class Shuffled:
        def __iter__(self):
            return iter(np.random.permutation(8).tolist())

    source = BatchSource(DataLoader(range(8), 4, sampler=Shuffled()), 1)
    stored = [torch.get_rng_state()]  # as in a checkpoint of an earlier release
    first, last = source.read_epoch(0, stored)
    expected = np.random.RandomState(order_checksum(stored) % 2**32).permutation(8).tolist()
    assert first.batches[0] + last.batches[0] == expected
    assert len(last.next_order) == len(source.generators) == 3
