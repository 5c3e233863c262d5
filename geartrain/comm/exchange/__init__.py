"""Combines the gradients, or the changes in weights, of all workers. `reducer` is the entry point."""
