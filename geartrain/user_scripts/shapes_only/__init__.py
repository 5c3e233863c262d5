"""Simulates scripts at full size: large tensors hold no data, and equivalent ranks share a process.

In a rank's process, `storage`, `operators` and `placeholder_values` replace computation with shape inference,
`recipes` keeps the values that do not depend on weights within reach,
`checkpoints` saves and loads without data, and `script_hooks` installs them. In the scheduler's process,
`rank_symmetry` chooses the ranks that run, `collectives` communicates for the others, and `ranks.restarts`
starts again when more ranks are needed.
"""
