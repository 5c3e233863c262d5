"""Implements `geartrain.init` and `geartrain.attach`, which run a strategy inside the user's own training loop."""
