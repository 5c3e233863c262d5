"""Detects loops that a strategy would train wrongly, or that cannot fit."""
