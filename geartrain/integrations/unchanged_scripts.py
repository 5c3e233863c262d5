"""Gives the trainers of an unchanged script their integration under `geartrain run`; see `startup/sitecustomize.py`.

Each handler gets the library's own method first. Only a script's first training is the job. Later ones run as always.
"""

from __future__ import annotations

import importlib
import inspect
import json
import os
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from geartrain.attach.pool_script import has_open_job
from geartrain.common.errors import StrategyError
from geartrain.integrations.last_run import Training, script_training

_TRAINING_ATTRIBUTE = "_geartrain_training"
"""Holds a trainer's `Training` while that lasts. Lightning pickles it for the processes that it spawns."""

_PACKAGE_FOLDER = Path(__file__).parents[1]

_FIVE_LINES = """\
geartrain: this script has its own training loop, so the machines cannot share
its work. Add these five lines, or run it without `geartrain run`:

    import geartrain as gt                                     # 1
    job = gt.attach(model, optimizer, schedulers=[scheduler])  # 2
    loader = job.shard(loader)                                 # 3
    for epoch in job.epochs(epochs):                           # 4, for range
        ...                                                    # unchanged
    job.finish()                                               # 5

The optimizer was about to step in {place}"""

_uses_geartrain = False


def check_optimizer_step() -> None:
    """Stop a script whose first optimizer step is outside any job, since every machine would train on its own."""
    global _uses_geartrain
    if _uses_geartrain or not has_open_job():
        return
    from geartrain.attach.registry import ATTACHED_LOOPS

    *callers, _, _ = traceback.extract_stack()  # without this function and its hook
    # A library's training, `geartrain.train` and simulations all run below a function of geartrain.
    is_inside = any(Path(caller.filename).is_relative_to(_PACKAGE_FOLDER) for caller in callers)
    if not is_inside and not ATTACHED_LOOPS.loops_of_this_thread():
        own = [caller for caller in callers if "-packages" not in caller.filename] or callers
        raise SystemExit(_FIVE_LINES.format(place=f"{own[-1].filename}, line {own[-1].lineno}."))
    _uses_geartrain = True


# --- the Hugging Face Trainer ---


def create_trainer(init: Callable[..., None], trainer: Any, *args: Any, **options: Any) -> None:
    """Handle `Trainer.__init__`, which every subclass calls."""
    if not has_open_job():
        init(trainer, *args, **options)
        return
    from geartrain.integrations.transformers import GeartrainTrainer

    if isinstance(trainer, GeartrainTrainer):
        init(trainer, *args, **options)
        return
    own = type(trainer)
    # It keeps its name, which appears in model cards.
    trainer.__class__ = type(own.__name__, (GeartrainTrainer, own), {"__module__": own.__module__})
    trainer.set_up_strategy()
    init(trainer, *args, **options)


def run_trainer(train: Callable[..., Any], trainer: Any, *args: Any, **options: Any) -> Any:
    """Handle `Trainer.train`."""
    from transformers.trainer_utils import get_last_checkpoint

    call = inspect.signature(train).bind(trainer, *args, **options)
    with script_training(is_first_process=trainer.args.local_process_index == 0) as training:
        folder = trainer.args.output_dir
        checkpoint = training.find_checkpoint(lambda: get_last_checkpoint(folder) if os.path.isdir(folder) else None)
        if checkpoint is not None:
            call.arguments["resume_from_checkpoint"] = checkpoint
            _restore_trainer_callbacks(trainer.callback_handler.callbacks, Path(checkpoint))
        return _call_with(training, train, call)


def _restore_trainer_callbacks(callbacks: list[Any], checkpoint: Path) -> None:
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


def save_trainer(save: Callable[..., None], trainer: Any, model: Any, trial: Any, **options: Any) -> None:
    """Handle `Trainer._save_checkpoint`."""
    save(trainer, model, trial, **options)
    _note_checkpoint(trainer, Path(trainer._get_output_dir(trial), f"checkpoint-{trainer.state.global_step}"))


# --- Lightning ---


def fit_with_lightning(fit: Callable[..., None], trainer: Any, *args: Any, **options: Any) -> Any:
    """Handle `Trainer.fit`, of the package `lightning` or `pytorch_lightning`."""
    # Lightning's `Tuner` and `fast_dev_run` only rehearse the training.
    if trainer.fast_dev_run or any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks):
        return fit(trainer, *args, **options)
    if has_open_job():
        _end_extra_workers(trainer.num_devices)
        package = fit.__module__.partition(".")[0]
        integration = importlib.import_module(f"geartrain.integrations.{package}")
        if not isinstance(trainer.strategy, integration.GeartrainStrategy):
            _replace_strategy(trainer, integration.GeartrainStrategy)

    call = inspect.signature(fit).bind(trainer, *args, **options)
    with script_training(is_first_process=trainer.local_rank == 0) as training:
        checkpoint = training.find_checkpoint(lambda: _last_lightning_checkpoint(trainer))
        if checkpoint is not None:
            call.arguments["ckpt_path"] = checkpoint
            for callback in trainer.checkpoint_callbacks:
                callback.load_state_dict = partial(_restore_best_checkpoints, callback)
        return _call_with(training, fit, call)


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
    """A worker is started for each GPU, but the script may ask for fewer. More would change its batch size."""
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
            f"Lightning's {name} cannot share its work with other machines.\n"
            '  give the Trainer strategy="auto", or run the script without `geartrain run`'
        )
    if any(hasattr(callback, "_early_exit") for callback in trainer.callbacks):
        raise StrategyError(
            "a callback that searches for the learning rate or batch size cannot run inside a shared training.\n"
            "  search with Lightning's Tuner before `fit`, or run the script without `geartrain run`"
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


def _last_lightning_checkpoint(trainer: Any) -> str | None:
    paths = [path for callback in trainer.checkpoint_callbacks for path in callback._find_last_checkpoints(trainer)]
    return max(paths, key=os.path.getmtime, default=None)


def save_with_lightning(save: Callable[..., None], trainer: Any, *args: Any, **options: Any) -> None:
    """Handle `Trainer.save_checkpoint`."""
    save(trainer, *args, **options)
    arguments = inspect.signature(save).bind(trainer, *args, **options).arguments
    if not arguments.get("weights_only") and trainer.is_global_zero:
        _note_checkpoint(trainer, Path(arguments["filepath"]))


# --- resuming ---


def _call_with(training: Training, method: Callable[..., Any], call: inspect.BoundArguments) -> Any:
    trainer = call.args[0]
    setattr(trainer, _TRAINING_ATTRIBUTE, training)
    result = method(*call.args, **call.kwargs)
    delattr(trainer, _TRAINING_ATTRIBUTE)  # not after an error, when `GeartrainTrainer` still saves
    return result


def _note_checkpoint(trainer: Any, path: Path) -> None:
    training = getattr(trainer, _TRAINING_ATTRIBUTE, None)
    if training is not None:
        training.note_checkpoint(path)
