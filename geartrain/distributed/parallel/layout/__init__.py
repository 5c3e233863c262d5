"""Workers that apply FSDP, tensor parallelism and pipeline schedules to a model."""
