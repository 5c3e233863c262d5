"""Finds the structure of a model: its blocks, and the layers that can be sharded."""
