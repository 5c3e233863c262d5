"""Makes the generators of NumPy and Python repeat one number, as `ConstantNoise` does for PyTorch's.

Many algorithms and scripts draw until they get another number. So the constants run out, and real ones follow. A step
that needs so many fails the split test.
"""

from __future__ import annotations

import ctypes
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

import numpy as np

from geartrain.core.task.own_generators import OwnGenerator, bit_generator_of
from geartrain.core.task.verification.noise import USUAL_CONSTANT

_MAX_CONSTANTS = 1_000_000
_WORD = 0x50000002  # NumPy rejects a word whose low bits exceed a bound, or whose product with it has none
_NUMPY_RANGE = (0.16, 0.84)  # its normal distribution rejects what is outside
_PYTHON_WORDS = {0.37: (0xF9495568,) * 2, 0.04: (0x654D479A,) * 2, 0.93: (0x791D4A55, 0xF9495568)}
"""A Mersenne Twister whose state repeats one of these pairs gives constants, until it has used them up.

`randint` rejects a high word only for some bounds. So that one is almost 1, which all reject, and a usual one follows.
"""

_CAPSULE_NAME = b"BitGenerator"
_NextUint64 = ctypes.CFUNCTYPE(ctypes.c_uint64, ctypes.c_void_p)
_NextUint32 = ctypes.CFUNCTYPE(ctypes.c_uint32, ctypes.c_void_p)
_NextDouble = ctypes.CFUNCTYPE(ctypes.c_double, ctypes.c_void_p)


class _ConstantBits(ctypes.Structure):
    """NumPy's `bitgen_t`, its interface for other sources of bits."""

    _fields_ = (
        ("state", ctypes.c_void_p),
        ("next_uint64", _NextUint64),
        ("next_uint32", _NextUint32),
        ("next_double", _NextDouble),
        ("next_raw", _NextUint64),
    )

    def __init__(self) -> None:
        self._real = random.Random(0)
        self._remaining = 0
        self._double = 0.0
        uint64 = _NextUint64(self._source(lambda: _WORD << 32 | _WORD, lambda: self._real.getrandbits(64)))
        uint32 = _NextUint32(self._source(lambda: _WORD, lambda: self._real.getrandbits(32)))
        double = _NextDouble(self._source(lambda: self._double, self._real.random))
        super().__init__(None, uint64, uint32, double, uint64)
        signature = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p)
        self.capsule = signature(("PyCapsule_New", ctypes.pythonapi))(ctypes.addressof(self), _CAPSULE_NAME, None)

    def restart(self, constant: float) -> None:
        self._double = float(np.clip(constant, *_NUMPY_RANGE))
        self._real.seed(0)
        self._remaining = _MAX_CONSTANTS

    def _source(self, constant: Callable[[], float], draw: Callable[[], float]) -> Callable[[Any], float]:
        def next_value(state: Any) -> float:
            self._remaining -= 1
            return constant() if self._remaining >= 0 else draw()

        return next_value


_constant_bits = cache(_ConstantBits)  # never freed, since another thread may be drawing from it
_stand_in_lock = threading.Lock()


class _StandIn(np.random.MT19937):
    """Gives constants in place of `original`, whose state a script may still read. `seed` accepts no other base."""

    def __init__(self, original: Any) -> None:
        super().__init__(0)
        self.original = original
        self.num_users = 0

    @property
    def capsule(self) -> Any:
        return _constant_bits().capsule

    @property
    def state(self) -> Any:
        return self.original.state

    @state.setter
    def state(self, state: Any) -> None:
        self.original.state = state


@contextmanager
def constant_draws(own: Sequence[OwnGenerator], constant: float = USUAL_CONSTANT) -> Iterator[None]:
    """Apply that to the global generators and to `own`. The caller restores their states.

    Example:
        >>> with constant_draws([]):
        ...     np.random.random(2)
        array([0.37, 0.37])
    """
    _constant_bits().restart(constant)
    python_state = (3, _PYTHON_WORDS[constant] * 312 + (0,), None)
    random.setstate(python_state)
    with ExitStack() as stack:
        generator: Any
        for generator in (np.random.random.__self__, *(each.generator for each in own)):  # type: ignore[attr-defined]
            if isinstance(generator, random.Random):
                generator.setstate(python_state)
            elif isinstance(generator, np.random.Generator | np.random.RandomState):
                stack.enter_context(_standing_in(generator))
        yield


@contextmanager
def _standing_in(generator: np.random.Generator | np.random.RandomState) -> Iterator[None]:
    """Threads may enter and leave in any order. The last one restores the generator."""
    base: Any = np.random.RandomState if isinstance(generator, np.random.RandomState) else np.random.Generator
    with _stand_in_lock:
        stand_in = bit_generator_of(generator)
        if not isinstance(stand_in, _StandIn):
            stand_in = _StandIn(stand_in)
            base.__init__(generator, stand_in)
        stand_in.num_users += 1
    try:
        yield
    finally:
        with _stand_in_lock:
            stand_in.num_users -= 1
            if stand_in.num_users == 0:
                base.__init__(generator, stand_in.original)
