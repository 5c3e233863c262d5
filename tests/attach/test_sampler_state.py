"""What a late node gets of a script's own sampler."""

from collections import defaultdict

import numpy as np
import torch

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
