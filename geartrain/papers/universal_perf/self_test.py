"""The strategy with which `geartrain doctor --train` tests the family "sparse"."""

from geartrain.cli.doctor.self_test import RegisteredFamily

FAMILY = RegisteredFamily(strategy="table_wise", after="servers")
