"""Searches strategies, their options, the batch size and the learning rate for the fastest way to a target."""
