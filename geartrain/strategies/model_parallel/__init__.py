"""Strategies that shard or split the model across workers."""
