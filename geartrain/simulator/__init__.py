"""Clusters, tracing, cost models, calibration, and the simulated and emulated engines."""
