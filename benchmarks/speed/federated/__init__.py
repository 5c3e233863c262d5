"""One FedAvg job, written for each tool that simulates federated learning."""
