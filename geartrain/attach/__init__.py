"""Implements `geartrain.attach`, which runs a strategy inside the user's own training loop."""
