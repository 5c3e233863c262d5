"""Assertions on the fields of an error, which do not change when its message is reworded."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from geartrain.common.errors import UnknownNameError, closest_name


@contextmanager
def raises_with(error_type: type[Exception], match: str | None = None, **fields: object) -> Iterator:
    """Like `pytest.raises`, but the error must also have these attribute values, e.g. `rank=1, step=3`."""
    with pytest.raises(error_type, match=match) as caught:
        yield caught
    assert {name: getattr(caught.value, name) for name in fields} == fields


@contextmanager
def raises_unknown_name(kind: str, given: str, closest: str | None = None) -> Iterator:
    """Expect an `UnknownNameError` for the name `given`, which suggests `closest` if that is passed."""
    with raises_with(UnknownNameError, kind=kind, given=given) as caught:
        yield caught
    if closest is not None:
        assert closest_name(given, caught.value.known) == closest
