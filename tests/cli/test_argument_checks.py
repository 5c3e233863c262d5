"""The checks that run before PyTorch is imported agree with those of the strategies' classes."""

import pytest

from geartrain.cli.argument_checks import check_arguments
from geartrain.common.errors import ConfigurationError
from geartrain.core.options.formatting import format_options
from geartrain.strategies import STRATEGY_REGISTRY, parse

VALUES = ("-1", "0", "1", "2", "0.5", "1e99", "true", "none", "1MiB", "ddp")


def error_of(function, argument):
    try:
        function(argument)
    except ConfigurationError as error:
        return str(error)
    return None


@pytest.mark.parametrize("name", sorted(STRATEGY_REGISTRY))
def test_only_what_the_class_rejects_is_rejected_early(name):
    defaults = format_options(STRATEGY_REGISTRY[name].kind())
    assert error_of(check_arguments, {"strategy": f"{name}:bogus=1"}) == error_of(parse, f"{name}:bogus=1") is not None
    for key, default in defaults.items():
        for value in (default, *VALUES):
            text = f"{name}:{key}={value}"
            if error_of(check_arguments, {"strategy": text}):
                assert error_of(parse, text), text
