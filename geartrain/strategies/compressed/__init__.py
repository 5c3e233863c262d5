"""Strategies that compress gradients before sending them."""
