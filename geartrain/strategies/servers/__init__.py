"""Strategies that aggregate gradients on parameter servers or in a switch."""
