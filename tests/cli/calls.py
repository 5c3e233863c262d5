"""Runs commands in the test's process."""

import pytest

from geartrain.cli.app import app
from geartrain.cli.main import main
from geartrain.common.errors import ConfigurationError


def run_cli(capture, *args):
    """Return the exit code, stdout and stderr of a command. `capture` is `capsys` or `capfd`."""
    with pytest.raises(SystemExit) as system_exit:
        main([str(arg) for arg in args])
    out, err = capture.readouterr()
    return system_exit.value.code or 0, out, err


def rejection(*args):
    """Return the `ConfigurationError` with which a command rejects its arguments."""
    with pytest.raises(ConfigurationError) as caught:
        app([str(arg) for arg in args], prog_name="geartrain")
    return caught.value


def named_options(error):
    return [option.name for option in error.options]


def assert_rejected(args, error_type, named):
    """Assert the type of a command's error, and what it names: a list of options, or a piece of its text."""
    error = rejection(*args)
    assert type(error) is error_type, error
    if isinstance(named, str):
        assert named in str(error)
    else:
        assert list(dict.fromkeys(named_options(error))) == named
