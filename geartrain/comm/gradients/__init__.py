"""Hooks, reducers and sharded updates for the strategies that exchange gradients."""
