"""Simulated training of a workload, which has costs but no weights or data."""
