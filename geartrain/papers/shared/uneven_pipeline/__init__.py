"""Pipelines whose stages have different numbers of replicas.

PyTorch's pipelines do not allow that, so these have their own executor.
"""
