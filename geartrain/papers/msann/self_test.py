"""The strategy with which `geartrain doctor --train` tests the family "submodel"."""

from geartrain.cli.doctor.self_test import RegisteredFamily

FAMILY = RegisteredFamily(strategy="msann:depth=0", after="servers")
