"""Tracing a PyTorch model into a workload description."""
