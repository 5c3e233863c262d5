"""Inspects a model and its tensors without changing them."""
