"""`train` on a node other than the main one. It takes over the job's options, and writes only the final model."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

from geartrain.checkpoint.final_model import MODEL_DIR, export_model
from geartrain.common.errors import TaskError
from geartrain.common.job_record import JobSpec
from geartrain.common.options import Option
from geartrain.common.output_files import LOCK_FILE, check_not_user_files, output_folder
from geartrain.common.storage import exists
from geartrain.common.written_files import written_files
from geartrain.core.results.run_result import RunResult
from geartrain.core.task.definition import Task
from geartrain.network.invite import Invite
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.runtime.launch.watchdog.deadline import parse_timeout
from geartrain.trainer.loop.elastic_config import JobSettings
from geartrain.trainer.run.config import TrainConfig, TrainingOptions
from geartrain.trainer.run.config_file import CONFIG_FILE
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun


def wait_for_job(launch: LaunchedJob, options: RunOptions) -> JobSpec:
    """Return what the main node trains, once there is one. Raises `RunError` after the timeout."""
    from geartrain.elastic.lookup import look_up_job  # other runs need no NATS client

    invite = options.join
    assert invite is not None, "this is a node of an elastic job"
    return launch.on_rank_zero(lambda: look_up_job(Invite.load(invite), parse_timeout(options.timeout)))


def config_for_job(config: TrainConfig, run: BaseRun, job: JobSpec) -> TrainConfig:
    """Return `config` with the main node's batch size and, unless it names one, strategy. `run` is its own run."""
    micro_batch = config.micro_batch
    is_smaller = config.batch is not None and job.batch is not None and run.batch < job.batch
    if micro_batch is None and is_smaller and not run.strategy.splits_model:  # the user expects no more to fit
        micro_batch = math.ceil(run.batch / (run.workers * (run.strategy.num_microbatches or 1)))
    return replace(
        config,
        task=run.training_task(),
        strategy=config.strategy or job.chooser or job.strategy,
        batch=job.batch,
        micro_batch=micro_batch,
    )


def options_for_job(options: RunOptions, config: TrainConfig, job: JobSpec) -> RunOptions:
    """Return `options` with the main node's length, seed and evaluations, and without any outputs."""
    settings = JobSettings.of(job)
    assert job.steps is not None, "a task has a length"
    return replace(
        options,
        steps=job.steps,
        epochs=None,
        seed=settings.seed,
        evaluate_every=settings.evaluate_every,
        micro_batch=config.micro_batch,
        out=None,
        resume=False,
        overwrite=False,
        checkpoint_every=0,
        keep_checkpoints=TrainingOptions.keep_checkpoints,
        keep_best=None,
        log_to=None,
    )


def check_can_save_model(options: RunOptions) -> None:
    """Raise `TaskError` if the final model would replace another one by accident. This changes and locks nothing."""
    folder = options.out
    if folder is None or _is_folder_of_main_node(folder):
        return
    check_not_user_files(folder, [MODEL_DIR])
    if written_files(folder, MODEL_DIR) and not (options.resume or options.overwrite):
        raise TaskError(
            "{!r} already contains a model\n  give {} to replace it, or another folder",
            str(folder),
            Option("overwrite", True),
        )


def _is_folder_of_main_node(folder: Path) -> bool:
    """Nodes that share a disk may be started with the same folder."""
    return exists(folder / CONFIG_FILE) or exists(folder / LOCK_FILE)


def save_final_model(result: RunResult, task: Task, folder: Path) -> str:
    """Write the model of `result` into `folder`, unless that has a main node's run. Return a note on what was done."""
    if _is_folder_of_main_node(folder):
        return f"{str(folder)!r} holds the run of a main node, so this node has written nothing there"
    with output_folder(folder, [MODEL_DIR], overwrite=True):
        export_model(task, result.model, folder / MODEL_DIR)
    return f"the final model is saved in {folder / MODEL_DIR}; the main node has all other results"
