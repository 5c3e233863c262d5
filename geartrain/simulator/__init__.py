"""Clusters, tracing, cost models, and the simulated and emulated engines."""
