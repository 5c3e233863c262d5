"""Errors, units, file access and other utilities that every package may import."""
