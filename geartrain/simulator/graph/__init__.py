"""Prediction of step time and memory for any parallelism, from a graph of kernels, collectives and allocations."""
