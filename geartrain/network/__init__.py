"""Messages between the workers of a job, through a NATS server. Only `group.py` needs PyTorch."""
