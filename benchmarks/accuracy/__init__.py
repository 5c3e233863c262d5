"""Benchmarks that compare predictions, simulation and emulation with measurements."""
