"""Compute models, which estimate the time of operators without running them."""
