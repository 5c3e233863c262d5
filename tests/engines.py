"""Lets a test take the real engine as a parameter beside the simulated and the emulated one."""

from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.engine import RealEngineAdapter


def real_engine(**options):
    return RealEngineAdapter(RealEngine(**options))
