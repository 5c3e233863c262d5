"""Model definitions, trainable tasks, and tracing of models into workloads."""
