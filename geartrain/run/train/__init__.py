"""Implements `geartrain.train`, which trains a task with one strategy and returns the model."""
