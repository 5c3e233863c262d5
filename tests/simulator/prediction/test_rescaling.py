"""One measured step time scales all predictions by one factor."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.rescaling import rescale_to_measurement
from tests.simulator.prediction.toy_setup import fixed_cost, make_spec


def step_times(measured, framework=None):
    specs = [make_spec(fixed_cost(compute=seconds), framework=framework) for seconds in (2.0, 6.0)]
    return [predict(spec).step_time for spec in rescale_to_measurement(specs, measured)]


@pytest.mark.parametrize(("measured", "first"), [(None, 2.0), (1.2346, 1.2346), ("500 ms", 0.5), (0.1, 0.1), (40, 40)])
def test_first_run_takes_the_measured_time_and_the_others_keep_their_ratio(measured, first):
    assert step_times(measured) == pytest.approx([first, 3 * first])


def test_earlier_scale_is_replaced():
    assert step_times(3.0, "eager:time_scale=5") == pytest.approx([3.0, 9.0])


@pytest.mark.parametrize("measured", [0.099, 40.1])
def test_time_that_is_more_than_twenty_times_off_is_rejected(measured):
    with pytest.raises(ConfigurationError, match="too far"):
        step_times(measured)
