"""Tracing a PyTorch model to find the FLOPs, memory traffic and activation memory of its layers."""
