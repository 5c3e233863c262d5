"""Saving, loading and resharding checkpoints."""
