"""The strategy with which `geartrain doctor --train` tests the family "overlapped"."""

from geartrain.cli.doctor.self_test import RegisteredFamily

FAMILY = RegisteredFamily(strategy="dear:bucket_size=64kB", after="data parallel")
