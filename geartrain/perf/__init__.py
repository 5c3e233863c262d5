"""Descriptions of clusters and workloads, and their cost models. Only `capture` imports PyTorch."""
