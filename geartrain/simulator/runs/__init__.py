"""Runs on a described cluster: `Run`, its arguments, and the backend that trains or simulates it."""
