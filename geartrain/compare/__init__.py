"""Compares, searches, tunes and checks strategies."""
