"""Architectures of the built-in tasks and workloads."""
