"""The handlers of Lightning's `Trainer`, of the package `lightning` or `pytorch_lightning`."""

from __future__ import annotations

import importlib
import inspect
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from geartrain.attach.alone import continue_alone, refuse_sharing
from geartrain.attach.attach import resolve_strategy
from geartrain.attach.pool_script import has_open_job, is_first_training
from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import explain_missing_names, require_attributes
from geartrain.integrations.unchanged.trainings import note_checkpoint, script_training
from geartrain.pool.environment import replace_auto


@explain_missing_names()
def fit_with_lightning(fit: Callable[..., None], trainer: Any, *args: Any, **options: Any) -> Any:
    """Handle `Trainer.fit`."""
    # Lightning's `Tuner` and `fast_dev_run` only rehearse the training.
    if trainer.fast_dev_run or any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks):
        return fit(trainer, *args, **options)
    if is_first_training():
        _end_extra_workers(trainer.num_devices)
    if has_open_job():
        resolve_strategy(replace_auto(None))  # a misspelled `--strategy` stays an error
        try:
            _use_integration(trainer, package=fit.__module__.partition(".")[0])
        except StrategyError as error:
            refuse_sharing(error)
        except Exception as error:
            continue_alone(error)

    call = inspect.signature(fit).bind(trainer, *args, **options)
    with script_training(is_first_process=trainer.local_rank == 0) as training:
        checkpoint = training.find_checkpoint(lambda: _last_checkpoint(trainer))
        if checkpoint is not None:
            call.arguments["ckpt_path"] = checkpoint
            for callback in trainer.checkpoint_callbacks:
                callback.load_state_dict = partial(_restore_best_checkpoints, callback)
            for callback in trainer.early_stopping_callbacks:
                callback.load_state_dict = partial(_restore_early_stop, callback, trainer)
        return training.call(fit, call)


@explain_missing_names()
def _use_integration(trainer: Any, package: str) -> None:
    strategy_class = importlib.import_module(f"geartrain.integrations.{package}").GeartrainStrategy
    strategy_class.check_can_share(trainer)
    if not isinstance(trainer.strategy, strategy_class):
        require_attributes(trainer, ["_accelerator_connector._lazy_init_strategy"])
        _replace_strategy(trainer, strategy_class)


def _restore_early_stop(callback: Any, trainer: Any, state: dict[str, Any]) -> None:
    """Replace an `EarlyStopping.load_state_dict` once. Lightning would train on until the next check."""
    del callback.load_state_dict
    callback.load_state_dict(state)
    if callback.stopped_epoch > 0:
        trainer.should_stop = True


def _restore_best_checkpoints(callback: Any, state: dict[str, Any]) -> None:
    """Replace a `ModelCheckpoint.load_state_dict` once, so that new checkpoints compete with the earlier ones.

    Lightning forgets their scores if the folder has changed, and by default each start has a new `version_N`. It
    deletes no checkpoint outside the current folder.
    """
    del callback.load_state_dict
    best_paths = state.get("best_k_models")
    if best_paths and all(os.path.exists(path) for path in best_paths):
        state = {**state, "dirpath": callback.dirpath}
    callback.load_state_dict(state)


def _end_extra_workers(num_devices: int) -> None:
    """The script may ask for fewer workers than the pool has started. More would change its batch size."""
    num_workers = os.environ.get("WORLD_SIZE", "1")
    if int(num_workers) <= num_devices or os.environ.get("LOCAL_WORLD_SIZE") != num_workers:
        return
    if int(os.environ["LOCAL_RANK"]) >= num_devices:
        os._exit(0)
    os.environ.update(WORLD_SIZE=str(num_devices), LOCAL_WORLD_SIZE=str(num_devices))


def _replace_strategy(trainer: Any, strategy_class: type) -> None:
    own = trainer.strategy
    name = type(own).__name__
    if name not in ("SingleDeviceStrategy", "DDPStrategy"):
        raise StrategyError(
            f'Lightning\'s {name} cannot share its work with other machines.\n  give the Trainer strategy="auto"'
        )
    if any(hasattr(callback, "_early_exit") for callback in trainer.callbacks):
        raise StrategyError(
            "a callback that searches for the learning rate or batch size cannot run inside a shared training.\n"
            "  search with Lightning's Tuner before `fit`"
        )

    if name == "DDPStrategy":
        strategy = strategy_class(
            skip_unused=own._ddp_kwargs.get("find_unused_parameters", False),
            process_group_backend=own.process_group_backend,
            timeout=own._timeout,
            start_method=own._start_method,
        )
        strategy.cluster_environment = own.cluster_environment
        strategy.parallel_devices = own.parallel_devices
    else:
        strategy = strategy_class()
        strategy.parallel_devices = [own.root_device]
    strategy.checkpoint_io = own.checkpoint_io
    strategy._lightning_module = own.lightning_module
    trainer._accelerator_connector.strategy = strategy
    trainer._accelerator_connector._lazy_init_strategy()
    epoch_loop = trainer.fit_loop.epoch_loop
    for loop in (epoch_loop, epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
        loop._results.clear()  # what has been logged so far is bound to the old strategy


def _last_checkpoint(trainer: Any) -> str | None:
    paths = [path for callback in trainer.checkpoint_callbacks for path in callback._find_last_checkpoints(trainer)]
    return max(paths, key=os.path.getmtime, default=None)


def save_with_lightning(save: Callable[..., None], trainer: Any, *args: Any, **options: Any) -> None:
    """Handle `Trainer.save_checkpoint`."""
    save(trainer, *args, **options)
    arguments = inspect.signature(save).bind(trainer, *args, **options).arguments
    if not arguments.get("weights_only") and trainer.is_global_zero:
        note_checkpoint(trainer, Path(arguments["filepath"]))
