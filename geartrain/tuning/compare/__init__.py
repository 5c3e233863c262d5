"""Run several training strategies and compare them by their results."""
