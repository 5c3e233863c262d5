"""On Gloo, the blocking reduce-scatter and all-gather give the right values, and send only to the next rank."""

import pytest
import torch

from geartrain.comm.collectives import native, p2p
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine


@pytest.mark.parametrize("size", [1, 4])
def test_they_form_a_ring_and_keep_their_input(size, monkeypatch):
    links = set()
    post = p2p.post_batched_send_recv

    def record_links(received, sent, group, tag):
        links.update((group.rank(), peer) for _, peer in sent)
        return post(received, sent, group, tag)

    monkeypatch.setattr(native, "_runs_on_gloo", lambda tensor, group: True)
    monkeypatch.setattr(p2p, "post_batched_send_recv", record_links)
    values = torch.arange(6.0 * size).view(2 * size, 3)
    total = values * sum(range(1, size + 1))

    def main(ctx):
        own = values * (ctx.rank + 1)
        shard = torch.empty(2, 3)
        native.reduce_scatter(shard, own, ctx.workers)
        gathered = torch.empty_like(own)
        native.all_gather(gathered, shard, ctx.workers)
        assert torch.equal(own, values * (ctx.rank + 1))
        assert torch.equal(shard, total.chunk(size)[ctx.rank])
        assert torch.equal(gathered, total)

    SimulatedEngine().run(main, load_cluster("ethernet-10g"), workers=size)
    assert links == {(rank, (rank + 1) % size) for rank in range(size) if size > 1}
