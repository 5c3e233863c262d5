"""Collectives built from sends and receives, with bitwise identical results on every engine."""
