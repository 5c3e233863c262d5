"""How a way to fit in memory is shown."""

from geartrain.simulator.prediction.bottleneck_types import FitStep, MemoryRemedy
from tests.simulator.prediction.toy_setup import GIBI

STEPS = (
    FitStep("as is", 30 * GIBI, 35 * GIBI, "does not fit", 1.0),
    FitStep("with this", 20 * GIBI, 25 * GIBI, "tight", 2.0),
    FitStep("and that", 9 * GIBI, 12 * GIBI, "fits", 3.0),
)
REMEDY = MemoryRemedy(STEPS, {"micro_batch": 2, "batch": 8})


def test_steps_are_aligned_with_the_last_marked_and_tight_ones_explained():
    assert str(REMEDY).splitlines() == [
        "  as is         30 GiB",
        "  with this     20 GiB  too tight: up to 25 GiB",
        "> and that       9 GiB",
    ]


def test_options_are_written_as_arguments():
    assert REMEDY.format_options() == "micro_batch=2, batch=8"
