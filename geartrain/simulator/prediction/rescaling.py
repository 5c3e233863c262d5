"""Rescales predicted times to match one step time that the user has measured."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import round_to_digits
from geartrain.common.options import Option
from geartrain.common.units import format_time, parse_time
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import ChoosesRun, RunSpec

_MAX_TIME_SCALE = 20


def rescale_to_measurement(specs: Sequence[RunSpec], measured_step_time: str | float | None) -> Sequence[RunSpec]:
    """Scale the predicted times of all runs by the one factor that makes the first take `measured_step_time`.

    Args:
        specs: Runs to predict. The factor becomes the `time_scale` option of their frameworks.
        measured_step_time: Seconds, or a string such as "850 ms". None leaves the runs unchanged.

    Raises:
        ConfigurationError: If the time is so far from the prediction that it must be of a different run.
    """
    if measured_step_time is None:
        return specs
    if isinstance(specs[0].strategy, ChoosesRun):
        raise ConfigurationError(
            "{} belongs to the first run, so list the strategy that was measured before {}",
            Option("measured_step_time"),
            str(specs[0].strategy),
        )
    measured = parse_time(measured_step_time) if isinstance(measured_step_time, str) else measured_step_time
    predicted = predict(_with_time_scale(specs[0], 1.0)).step_time
    if not 1 / _MAX_TIME_SCALE <= measured / predicted <= _MAX_TIME_SCALE:
        raise ConfigurationError(
            "{} is too far from the {} predicted for {}; check its unit, and list the measured run first",
            Option("measured_step_time", measured_step_time),
            format_time(predicted),
            str(specs[0]),
        )
    return [_with_time_scale(spec, measured / predicted) for spec in specs]


def _with_time_scale(spec: RunSpec, factor: float) -> RunSpec:
    time_scale = round_to_digits(factor, 5)  # users copy it into commands
    return replace(spec, framework=spec.assumed_framework.with_options(time_scale=time_scale))
