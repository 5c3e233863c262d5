"""The result of a training run, and its files."""
