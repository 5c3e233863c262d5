"""Analytical time and memory models of model parallelism."""
