"""Implements `geartrain.reproduce`, which tests the claim of a paper."""

from __future__ import annotations

from geartrain.papers.catalog import find_paper, recorded_result, run_experiment
from geartrain.papers.result import Reproduction
from geartrain.simulator.progress_display import ProgressOption, make_progress


def reproduce(name: str, *, device: str | None = None, progress: ProgressOption = None) -> Reproduction:
    """Test the claim of one of the 42 papers, in its own setting as far as we know it.

    Step times come from a simulation of the paper's full-size job, and learning from a real, smaller task. The method
    is compared with the paper's own baseline and with the nearest simple one. Training repeats three or
    more seeds at the recorded learning rates, which can take over 20 minutes on one core.

    Args:
        name: A name that `recorded_papers` lists, such as "dear", or the paper's arXiv number or link.
        device: Where to train: "cpu", "cuda" or "mps". Step times are simulated on any device.
        progress: See `geartrain.compare`.

    Returns:
        Our number, the paper's and the baseline's. `save(folder)` writes them with the figure.

    Raises:
        UnknownNameError: If there is no such paper.
        ConfigurationError: If there is no such device.

    Example:
        >>> reproduce("stanza").row()["basis"]  # doctest: +SKIP
        'predicted'
    """
    name = find_paper(name)
    # These import PyTorch, which a mistyped name should not wait for.
    from geartrain.papers.shared.lab import Lab
    from geartrain.simulator.simulated.accelerator import check_device

    if device is not None:
        check_device(device)
    with make_progress(progress, 0) as reporter:
        lab = Lab("default", reporter, device=device, lr_scales=recorded_result(name).lr_scales)
        return run_experiment(name, lab)
