"""Elastic jobs: nodes that join, leave and fail, connected through a NATS server."""
