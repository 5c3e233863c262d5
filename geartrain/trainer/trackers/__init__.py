"""Sends metrics to TensorBoard, Weights & Biases and MLflow."""
