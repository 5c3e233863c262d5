"""Messages between the workers of a job, on direct links or through a NATS server. Only the groups need PyTorch."""
