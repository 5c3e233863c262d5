"""Trainings on three nodes that suffer random faults."""
