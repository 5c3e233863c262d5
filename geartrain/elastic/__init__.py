"""Elastic jobs: who trains what in each round, while nodes join, leave and fail."""
