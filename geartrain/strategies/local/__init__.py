"""Strategies that take several local steps between model averages."""
