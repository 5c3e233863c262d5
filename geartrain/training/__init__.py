"""The core interfaces (`Context`, `Strategy`, `Worker`, `Service`, `Task`) and the training loop."""
