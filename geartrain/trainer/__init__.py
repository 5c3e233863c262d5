"""Implements `geartrain.train`: the setup of a run, and the built-in training loop."""
