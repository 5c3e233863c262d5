"""The `geartrain train` command. PyTorch is imported only when it runs, so that `--help` is fast."""

from __future__ import annotations

import inspect
import os
import pkgutil
import re
import sys
from collections.abc import Callable
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from geartrain.cli.command import CommandSpec
from geartrain.cli.commands.run import run_own_command
from geartrain.cli.errors import ARGUMENTS_KEY, reject_engine_under_launcher, run_and_report
from geartrain.cli.flags import JsonFlag, NodesFlag, training_flag
from geartrain.cli.resume_option import resolve_run_folder
from geartrain.cli.startup import import_at_startup
from geartrain.common.errors import ConfigurationError, NeedsFixedJobError
from geartrain.common.parts import part_entry_points
from geartrain.common.storage import exists
from geartrain.common.usercode.trust_policy import trust_command_line_scripts
from geartrain.pool.environment import FIXED_JOB_VARIABLE, NEEDS_FIXED_JOB_CODE, is_started_by_pool
from geartrain.trainer.run.config import OPTION_SPECS, TrainManyConfig

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain train --task digits --workers 2 --steps 200 --out runs/digits\n\n"
    "geartrain train --task causal-lm:model=distilbert/distilgpt2,data=book.txt --strategy fsdp --workers 2 --batch 8 "
    "--steps 500 --out runs/book\n\n"
    "geartrain train --config runs/digits/run.toml --seed 1 --out runs/digits-1\n\n"
    "To continue an interrupted run, repeat its command with --resume."
)


def _typer_option(metavar: str, text: str) -> Any:
    return typer.Option(metavar=metavar, help=text)


_FLAG_TYPES = {
    "bool": bool,
    "bool | None": bool,
    "int": int,
    "int | None": int,
    "float | None": float,
    "str | Sequence[str] | None": list[str],
}
"""How a flag is parsed, by the annotation of its option. All others are text."""


def _with_training_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Show Typer a parameter for each training option in place of `**options`, unless `command` has its own."""
    parameters = dict(inspect.signature(command, eval_str=True).parameters)
    del parameters["options"]
    for option in fields(TrainManyConfig):
        name = option.name
        if name in parameters or name not in OPTION_SPECS or OPTION_SPECS[name].metavar is None:
            continue
        # A switch that is off by default needs no --no-NAME.
        spellings = ["--" + name.replace("_", "-")] if option.default is False else []
        flag_type: Any = _FLAG_TYPES.get(str(option.type), str)
        annotation = Annotated[flag_type, training_flag(name, *spellings)]
        parameters[name] = inspect.Parameter(
            name, inspect.Parameter.KEYWORD_ONLY, default=option.default, annotation=annotation
        )
    cast("Any", command).__signature__ = inspect.Signature(list(parameters.values()))
    return command


@_with_training_flags
def train(
    context: typer.Context,
    task: Annotated[
        list[str],
        _typer_option("NAME", "A built-in task (geartrain list tasks), or FILE.py:NAME. Repeat it to train several."),
    ],
    config: Annotated[
        Path | None, _typer_option("FILE", "A TOML file of these options, like DIR/run.toml. Flags override it.")
    ] = None,
    resume: Annotated[
        str | None, _typer_option("[DIR]", "Continue from the last checkpoint in DIR, or in --out.")
    ] = None,
    pool: Annotated[bool, typer.Option("--pool", help="Let the machines of your pool help, as in `run`.")] = False,
    nodes: NodesFlag = None,
    as_json: JsonFlag = False,
    **options: Any,
) -> None:
    """Train a task with one strategy, on this machine, a pool, or under torchrun or srun, and save the model.

    Exit code 1 if the training failed, 2 if the request is invalid, 75 after SIGTERM or SIGUSR1, 130 after Ctrl-C.
    """
    out = options.pop("out")
    layer_groups = options.pop("layer_groups")
    options["checkpoint_every"] = _parse_checkpoint_interval(options["checkpoint_every"])
    folder = resolve_run_folder(out, resume, allow_url=True)
    if folder is None and (pool or not _is_helper(options)):
        raise ConfigurationError("train needs a folder for the model; give --out DIR, or --resume DIR")
    if out is None and folder is not None and not exists(folder):
        raise ConfigurationError(f"there is no training to resume in {str(folder)!r}; begin one with --out")
    if pool:
        if options["join"] is not None or options["main"] is not None:
            raise ConfigurationError("--pool makes this machine the main node of its pool; leave out --join and --main")
        if options["workers"] is not None and options["workers"] < 1:
            raise ConfigurationError(f"--workers {options['workers']}: a run needs at least 1 worker")
        raise typer.Exit(run_own_command("train", context.meta[ARGUMENTS_KEY], nodes, options["workers"]))
    if nodes is not None:
        raise ConfigurationError("--nodes counts the machines of a pool; add --pool")
    import_at_startup("geartrain.trainer.train")
    from geartrain.cli.output import print_json, print_notes, print_text
    from geartrain.core.results.run_result import RunResult
    from geartrain.trainer.run import fixed_job
    from geartrain.trainer.run.resume import describe_interruption

    fixed_job.use_pool_as_launcher()

    def command() -> Any:
        reject_engine_under_launcher(options["engine"])
        if sys.stderr.isatty():  # a pretrained model takes long to reach the progress bar
            print_notes("Loading and checking the task...")
        function = _select_train_or_train_many(task, layer_groups)
        arguments = {**options, "out": folder, "resume": resume is not None}
        if fixed_job.is_in_fixed_job():
            arguments = fixed_job.training_arguments(arguments)
        try:
            return function(**arguments, progress=True)
        except NeedsFixedJobError:
            if not is_started_by_pool():
                raise
            return None

    def show(result: Any) -> int:
        if result is None:  # the other machines just wait for the fixed job
            return 0 if _is_helper(options) else NEEDS_FIXED_JOB_CODE
        if as_json:
            print_json(result.as_json())
        elif isinstance(result, RunResult):
            print_text(str(result.without_startup_text()))
        else:
            print_text(str(result))
        return 1 if getattr(result, "errors", None) else 0

    # The parser has read `config` as flags, so the Python files that it names count as named by the user.
    with trust_command_line_scripts([*task, options["strategy"] or ""], print_notes):
        try:
            code = run_and_report(command, show, as_json, options["timeout"])
        except KeyboardInterrupt:
            if folder is None:
                print_notes("Interrupted.")
            elif len(task) == 1 and layer_groups is None:
                print_notes(describe_interruption(folder))
            else:
                print_notes("Interrupted. Add --resume to continue each task from its last checkpoint, if it has one.")
            code = 130
    raise typer.Exit(code)


def _is_helper(options: dict[str, Any]) -> bool:
    """Return whether this launch is a node of a job other than the main one, and so needs no folder."""
    if FIXED_JOB_VARIABLE in os.environ:
        return os.environ.get("GROUP_RANK", "0") != "0"
    is_main = os.environ.get("GEARTRAIN_MAIN") == "1" if options["main"] is None else options["main"]
    return bool(options["join"] or os.environ.get("GEARTRAIN_JOIN")) and not is_main


def _parse_checkpoint_interval(text: str | None) -> int | str | None:
    """Return a number of steps as an integer, and a duration as it is."""
    if text is None:
        return None
    try:
        return int(text)
    except ValueError:
        return text


def _select_train_or_train_many(tasks: list[str], layer_groups: int | None) -> Callable[..., Any]:
    """Return `geartrain.train` for one task or a part's `train_many` for several, with its own options bound."""
    import geartrain as gt

    if len(tasks) == 1 and layer_groups is None:
        return partial(gt.train, tasks[0])
    reference = part_entry_points("geartrain.multi_model").get("train_many")
    if reference is None:
        raise ConfigurationError(
            "this installation trains one whole model at a time; give one --task, and no --layer-groups"
        )
    by_folder = {re.sub(r"[^\w.=+-]+", "-", task).strip(".-"): task for task in tasks}
    if len(by_folder) < len(tasks):
        raise ConfigurationError("two of the tasks would share a folder in --out; give each --task once")
    return partial(pkgutil.resolve_name(reference), by_folder, layer_groups=layer_groups)


COMMAND = CommandSpec(
    train,
    heading="Train and compare",
    summary="Train a model with one strategy, and save it.",
    position=10,
    epilog=HELP_EPILOG,
)
