"""The interfaces between tasks, strategies and engines."""
