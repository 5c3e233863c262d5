"""Splits the computation inside blocks across ranks: tensor, sequence, context and expert parallelism.

`planner` proposes splits and keeps those that `verification` confirms numerically. `base.apply_splits` applies them.
Split parameters are DTensors, so FSDP and distributed checkpoints understand them. Activations stay plain tensors, so
model code needs no DTensor support.
"""
