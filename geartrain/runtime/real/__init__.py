"""The real engine: one process per rank, communicating through gloo or NCCL."""
