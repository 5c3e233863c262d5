"""Descriptions of a training step as plain data, independent of PyTorch."""
