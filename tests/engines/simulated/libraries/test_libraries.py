"""Libraries that people train with, simulated: what a script says is what it says under torchrun, on a CPU.

They take a GPU where they find one, and simulated they do.

They come with the extra `libraries`; where one lacks, its test is skipped.
"""

import importlib.util
from pathlib import Path

import pytest

from tests.both import assert_same_values

pytestmark = [pytest.mark.multi, pytest.mark.slow, pytest.mark.timeout(1200)]
HERE = Path(__file__).parent
SCRIPTS = {
    "accelerate_loop": "accelerate",
    "fabric_loop": "lightning",
    "hf_trainer": "transformers",
    "hydra_app": "hydra",
    "lightning_trainer": "lightning",
}


@pytest.mark.parametrize("ranks", [2, 4, 8])
@pytest.mark.parametrize("script", SCRIPTS)
def test_a_library_says_the_same_simulated_as_under_torchrun(script, ranks, tmp_path, monkeypatch):
    if importlib.util.find_spec(SCRIPTS[script]) is None:
        pytest.skip(f"{SCRIPTS[script]} is not installed; the extra 'libraries' has it")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert_same_values(HERE / f"{script}.py", ranks, folder=tmp_path)
