"""A folder that `script_environment` puts on the `PYTHONPATH`, so it must contain no other module."""
