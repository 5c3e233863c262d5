"""Searches strategies, their options, the batch size and the learning rate for the soonest way to a target."""
