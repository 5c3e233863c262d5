"""Timing-only execution of model parallelism on meta tensors."""
