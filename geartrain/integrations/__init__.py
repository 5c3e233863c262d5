"""Integrations with other training libraries, installed as package extras."""
