"""Launchers, and the real engine, which runs each rank as a process."""
