"""Predict the cost of a training step, analytically in milliseconds or by simulation on meta tensors."""
