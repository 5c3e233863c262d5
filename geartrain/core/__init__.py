"""The interfaces between tasks, strategies and engines, the training step, and its results."""
