"""Explains why a script failed: what was involved, and which changed setting cures it."""
