"""Saves and restores a user's loop."""
