"""Gives each worker its part of the batches of a user's loader."""
