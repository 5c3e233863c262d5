"""Figures that belong to no table."""
