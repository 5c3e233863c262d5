"""Conformance checks of a strategy on a task, shared by `geartrain check` and the test suite."""
