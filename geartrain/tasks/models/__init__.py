"""Model definitions behind the workload presets."""
