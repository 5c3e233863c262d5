"""Integrations with other training libraries and experiment trackers, installed as package extras."""
