"""What only strategies that exchange gradients need: their reducers, step costs and sharded updates."""
