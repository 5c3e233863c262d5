"""Layouts, schedules and workers for FSDP, tensor parallelism and pipeline parallelism."""
