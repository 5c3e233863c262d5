"""Analytical cost models of the strategies."""
