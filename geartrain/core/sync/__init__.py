"""Keeps the workers in step: their initial weights, gradients, barriers, and requests to save or stop."""
