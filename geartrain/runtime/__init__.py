"""Launchers, the real engine and elastic jobs."""
