"""Tests of how exit statuses are described."""

import pytest

from geartrain.common.usercode.exit_guard import describe_exit_status


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (None, "exit status 0"),
        ("", "exit status 0"),
        (3, "exit status 3"),
        ("-2", "exit status -2"),
        ("no data", "exit status 1: no data"),
    ],
)
def test_exit_status(code, expected):
    assert describe_exit_status(code) == expected
