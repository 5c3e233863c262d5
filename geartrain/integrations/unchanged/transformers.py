"""The handlers of the Hugging Face `Trainer`."""

from __future__ import annotations

import inspect
import json
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from geartrain.attach.alone import continue_alone, refuse_sharing
from geartrain.attach.pool_script import has_open_job, is_left_alone, is_started_by_join
from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import UnsupportedReleaseError, explain_missing_names, require_names
from geartrain.integrations.unchanged.trainings import note_checkpoint, script_training
from geartrain.pool.environment import resume_setting


def _import_integration() -> Any:
    """Return `GeartrainTrainer`. Raises `UnsupportedReleaseError`."""
    require_names("transformers.trainer:Trainer", ["_save_checkpoint", "_get_output_dir"])
    with explain_missing_names():
        from geartrain.integrations.transformers import GeartrainTrainer, check_release
    check_release()
    return GeartrainTrainer


def create_trainer(init: Callable[..., None], trainer: Any, *args: Any, **options: Any) -> None:
    """Handle `Trainer.__init__`, which every subclass calls."""
    integration = None
    if has_open_job():
        with suppress(UnsupportedReleaseError):  # it may only evaluate; `run_trainer` gives the reason
            integration = _import_integration()
    if integration is not None and not isinstance(trainer, integration):
        own = type(trainer)
        # It keeps its name, which appears in model cards.
        members = {"__module__": own.__module__, "train": _train_if_shareable(integration, own)}
        trainer.__class__ = type(own.__name__, (integration, own), members)
        trainer.set_up_strategy()
    init(trainer, *args, **options)


def _train_if_shareable(integration: Any, own: Any) -> Callable[..., Any]:
    """Return a `train` that gives the trainer its own class back if the script must train alone."""

    def train(trainer: Any, *args: Any, **options: Any) -> Any:
        try:
            trainer.check_can_share()
        except StrategyError as error:
            refuse_sharing(error)
        else:
            if not is_left_alone():
                return integration.train(trainer, *args, **options)
        trainer.__class__ = own
        return trainer.train(*args, **options)

    return train


@explain_missing_names()
def run_trainer(train: Callable[..., Any], trainer: Any, *args: Any, **options: Any) -> Any:
    """Handle `Trainer.train`."""
    try:
        _import_integration()
    except UnsupportedReleaseError as error:
        continue_alone(error)
        if not resume_setting():  # otherwise a failure is better than a silent start from the beginning
            return train(trainer, *args, **options)
    from transformers.trainer_utils import get_last_checkpoint

    from geartrain.integrations.unchanged.trainer_checkpoints import whole_checkpoint

    call = inspect.signature(train).bind(trainer, *args, **options)
    with script_training(is_first_process=trainer.args.local_process_index == 0) as training:
        folder = trainer.args.output_dir

        def find_last() -> str | None:
            return get_last_checkpoint(folder) if os.path.isdir(folder) else None

        checkpoint = training.find_checkpoint(find_last)
        requested = call.arguments.get("resume_from_checkpoint")
        own = find_last() if requested is True else requested
        if checkpoint is None and own and not is_started_by_join():
            call.arguments["resume_from_checkpoint"] = whole_checkpoint(str(own), may_be_earlier=requested is True)
        if checkpoint is not None:
            checkpoint = whole_checkpoint(checkpoint, may_be_earlier=checkpoint != resume_setting())
            call.arguments["resume_from_checkpoint"] = checkpoint
            _restore_callbacks(trainer.callback_handler.callbacks, Path(checkpoint))
            if any(map(_has_stopped_early, trainer.callback_handler.callbacks)):
                trainer.set_initial_training_values = partial(_without_epochs, trainer)
        return training.call(train, call)


def _has_stopped_early(callback: Any) -> bool:
    count = getattr(callback, "early_stopping_patience_counter", 0)
    return count > 0 and count >= callback.early_stopping_patience


def _without_epochs(trainer: Any, *args: Any, **options: Any) -> Any:
    """Replace `set_initial_training_values` once. The Trainer would take a step before it asks its callbacks."""
    del trainer.set_initial_training_values
    _, *others = trainer.set_initial_training_values(*args, **options)
    return 0, *others


def _restore_callbacks(callbacks: list[Any], checkpoint: Path) -> None:
    """Give the callbacks their saved attributes, such as the count of evaluations without an improvement.

    The Trainer's `restore_callback_states_from_checkpoint` would also restore the request to stop of an interrupted
    run, and replace the script's callbacks by new ones with the old arguments.
    """
    from transformers.trainer import TRAINER_STATE_NAME

    path = checkpoint / TRAINER_STATE_NAME
    if not path.is_file():
        return
    saved = json.loads(path.read_text()).get("stateful_callbacks") or {}
    for name, states in saved.items():
        if not isinstance(states, list):
            states = [states]
        owners = [callback for callback in callbacks if type(callback).__name__ == name]
        # For several callbacks of one class, each checkpoint appends to the list.
        for callback, state in zip(reversed(owners), reversed(states), strict=False):
            for attribute, value in state.get("attributes", {}).items():
                setattr(callback, attribute, value)


def save_trainer(save: Callable[..., None], trainer: Any, *args: Any, **options: Any) -> None:
    """Handle `Trainer._save_checkpoint`."""
    save(trainer, *args, **options)
    if not hasattr(trainer, "_get_output_dir"):
        return
    trial = inspect.signature(save).bind(trainer, *args, **options).arguments.get("trial")
    note_checkpoint(trainer, Path(trainer._get_output_dir(trial), f"checkpoint-{trainer.state.global_step}"))
