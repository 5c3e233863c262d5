"""The `gossipfl` strategy."""

from geartrain.strategies.decentralized.gossipfl.strategy import GossipFL

__all__ = ["GossipFL"]
