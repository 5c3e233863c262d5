"""Engines that run a program on every rank of a real, emulated or simulated cluster."""
