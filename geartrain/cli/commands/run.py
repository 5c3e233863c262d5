"""The `geartrain run` command, and `--pool` of `train` and `compare`."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import geartrain
from geartrain.cli.command import Command, CommandSpec
from geartrain.cli.commands.join import WorkersFlag
from geartrain.cli.output import print_json
from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.common.redaction import redact_arguments
from geartrain.common.terminal_text import escape_control_characters, expand_plural_markers

if TYPE_CHECKING:
    from geartrain.network.invite import Invite
    from geartrain.pool.run_record import RunRequest
    from geartrain.pool.shipment import Shipment

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain run sft.py --lr 3e-4\n\n"
    "geartrain run --dry-run sft.py\n\n"
    "geartrain run --resume\n\n"
    "geartrain run --nodes 2 ddp_train.py\n\n"
    "geartrain run --include data --env HF_TOKEN -- uv run train.py"
)

_TRAIN = ["geartrain", "train"]

_RANK_LAUNCHERS = ("torchrun", "torch.distributed.run", "torch.distributed.launch", "accelerate", "deepspeed", "mpirun")

_LOCAL_FLAGS = {
    "train": ("--out", "--resume", "--workers", "--device", "--micro-batch", "--log-to"),
    "compare": ("--out", "--resume", "--device", "--log-to", "--plot"),
}
"""The flags of our own commands that concern only the machine on which they are given."""


class _RunCommand(Command):
    """Everything after the script's name belongs to the script."""

    allow_interspersed_args = False


def _repeated_flag(metavar: str, text: str) -> Any:
    return typer.Option(metavar=metavar, help=f"{text} Can be repeated.")


def run(
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SCRIPT [ARGS]", help="A Python file or any command, with its arguments.", show_default=False
        ),
    ] = None,
    resume: Annotated[
        bool, typer.Option("--resume", help="Continue from the last checkpoint. Without SCRIPT, repeat the last run.")
    ] = False,
    strategy: Annotated[str | None, typer.Option(metavar="NAME", help="The strategy, instead of auto.")] = None,
    include: Annotated[list[str] | None, _repeated_flag("PATH", "Also send this file or folder, of any size.")] = None,
    exclude: Annotated[list[str] | None, _repeated_flag("PATH", "Do not send this path or glob pattern.")] = None,
    env: Annotated[list[str] | None, _repeated_flag("NAME", "Send this environment variable.")] = None,
    min_nodes: Annotated[
        int | None, typer.Option(metavar="N", help="Pause training while there are fewer machines, with this one.")
    ] = None,
    nodes: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="Run a program written for torchrun on N machines, with this one. The others need `invite --launch`.",
        ),
    ] = None,
    workers: WorkersFlag = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List what would be sent, and what is held back and why. Run nothing.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="With --dry-run, print the lists as JSON.")] = False,
) -> None:
    """Run a training script here, and let every machine of the pool help.

    The script's input, output and exit code are its own. It starts at once, and other machines join when they are
    ready. They get the files in this folder that git does not ignore, and those that the arguments name.

    Give the options of `run` before SCRIPT.
    """
    from geartrain.pool.run_record import RecordFile, RunRequest

    if as_json and not dry_run:
        raise ConfigurationError("--json needs --dry-run; to give it to the script, put it after SCRIPT")
    given = {
        "command": command or None,
        "strategy": strategy,
        "include": include or None,
        "exclude": exclude or None,
        "variables": env or None,
        "num_workers": workers,
        "min_nodes": min_nodes,
        "nodes": nodes,
    }
    options: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if command:
        request = RunRequest(**options)
    elif not resume:
        raise ConfigurationError("run needs a script, as in `geartrain run train.py`")
    elif (record := RecordFile.of_working_folder().read()).last_run is None:
        raise ConfigurationError("nothing has run in this folder yet; use `geartrain run --resume SCRIPT`")
    elif record.is_finished and not dry_run:  # it would train from the start, and overwrite its model
        _say(f"nothing to resume, because {shlex.join(redact_arguments(record.last_run.command))} has finished")
        return
    else:
        request = record.last_run.model_copy(update=options)
        if not dry_run:
            _say(f"resuming {shlex.join(redact_arguments(request.command))}")
    if dry_run:
        _show_shipment(_prepare(request, resume=resume)[1], as_json=as_json)
        return
    raise typer.Exit(_launch(request, resume=resume))


def run_own_command(name: str, arguments: list[str], nodes: int | None, num_ranks: int | None = None) -> int:
    """Run `geartrain train` or `geartrain compare` with these arguments on the pool, and return its exit code."""
    from geartrain.pool.run_record import RunRequest

    # The options of a config file are among the arguments.
    own = [argument for argument in _without_flags(arguments, ("--config", "--nodes")) if argument != "--pool"]
    min_nodes = 2 if name == "compare" else 1
    request = RunRequest(
        command=["geartrain", name, *own],
        include=_model_files(own),
        nodes=nodes,
        min_nodes=min_nodes,
        num_ranks=num_ranks,
    )
    return _launch(request, resume=False)


def _model_files(arguments: list[str]) -> list[str]:
    """Return the weights of a task's `model=FOLDER` in the working folder, which are sent whatever their size."""
    folders = [Path(name) for argument in arguments for name in re.findall(r"[:,]model=([^,]+)", argument)]
    own = [folder for folder in folders if Path(os.path.abspath(folder)).is_relative_to(Path.cwd())]
    return sorted(str(path) for folder in own for path in folder.glob("*.safetensors"))


def _launch(request: RunRequest, *, resume: bool) -> int:
    import asyncio

    from geartrain.pool.launcher import Launcher

    command, shipment = _prepare(request, resume=resume)  # it fails before a server is started
    invite, obstacle = _launching_invite()
    return asyncio.run(Launcher(invite, shipment, _say, resume=resume).run(command, obstacle=obstacle))


def _prepare(request: RunRequest, *, resume: bool) -> tuple[list[str], Shipment]:
    """Return the command of this machine, and what the others get."""
    from geartrain.pool.programs.shipment import ProgramShipment
    from geartrain.pool.shipment import Shipment

    _check_command(request)
    if request.nodes is not None and not request.is_own_command:
        _check_program(request)
        shipment = ProgramShipment(request, request.command)
        for path in sorted(shipment.selection.outside_outputs):
            _say(f"{path} is outside this folder, so it is not mirrored, and other ranks cannot load a model from it")
        return request.command, shipment
    command = request.command
    node_command = request.command
    if request.is_own_command:
        command = [sys.executable, "-m", *_own_command(request, resume)]
        local_flags = _LOCAL_FLAGS[request.command[1]]
        node_command = [word for word in _without_flags(command, local_flags) if word != "--overwrite"]
    return command, Shipment(request, node_command)


def _show_shipment(shipment: Shipment, *, as_json: bool) -> None:
    from geartrain.common.units import format_size

    selection = shipment.selection
    sizes = {name: selection.files[name].stat().st_size for name in sorted(selection.files)}
    held_back = dict(sorted(selection.held_back.items()))
    command = redact_arguments(shipment.command)  # even the secrets that the user sends
    variables = list(shipment.variables)
    if as_json:
        content = {"command": command, "variables": variables, "files": sizes, "held_back": held_back}
        print_json(content | {"held_back_arguments": shipment.secret_arguments})
        return
    reasons = [(name + "/" * os.path.isdir(name), reason) for name, reason in held_back.items()]
    reasons += [(name, "a secret, and no variable of --env has its value") for name in shipment.secret_arguments]
    lines = [expand_plural_markers(f"Would send {len(sizes)} file(s) ({format_size(sum(sizes.values()))}):")]
    lines += [f"  {format_size(size):>8}  {name}" for name, size in sizes.items()]
    if reasons:
        lines += ["", "Held back (--include PATH sends a file or a folder):"]
        lines += [f"  {name}: {reason}" for name, reason in reasons]
    lines += ["", f"Command: {shlex.join(command)}", f"Variables: {', '.join(variables) or 'none'}"]
    print(escape_control_characters("\n".join(lines)))


def _check_command(request: RunRequest) -> None:
    from geartrain.pool.environment import END_FILE_VARIABLE, FIXED_JOB_VARIABLE

    program = request.command[0]
    if END_FILE_VARIABLE in os.environ or FIXED_JOB_VARIABLE in os.environ:
        raise ConfigurationError("this command is already part of a job on the pool, and cannot start another")
    if program.endswith(".py"):
        if not os.path.isfile(program):
            raise ConfigurationError("there is no script {!r}", program)
    elif not request.is_own_command and shutil.which(program) is None:
        raise ConfigurationError("{!r} is neither a Python file nor a program on the PATH", program)


def _check_program(request: RunRequest) -> None:
    if request.strategy is not None or request.min_nodes > 1:
        raise ConfigurationError(
            "--nodes runs a program as torchrun would, so --strategy and --min-nodes do not apply; leave them out"
        )
    for word in takewhile(lambda word: not word.endswith(".py"), request.command):
        if os.path.basename(word) in _RANK_LAUNCHERS:
            raise ConfigurationError(
                "--nodes starts the ranks itself, in place of {}; write `geartrain run --nodes {} SCRIPT [ARGS]`\n"
                "  each machine starts one rank for each GPU, or as many as its --workers says",
                word,
                request.nodes,
            )


def _own_command(request: RunRequest, resume: bool) -> list[str]:
    command = list(request.command)
    if request.strategy is not None:
        command = [*_without_flags(command, ("--strategy",)), f"--strategy={request.strategy}"]
    flags = {word.partition("=")[0] for word in command}
    if command[:2] == _TRAIN and flags.isdisjoint(("--strategy", "--config")):
        command.append("--strategy=auto")
    if resume and "--resume" not in flags:
        command = [*(word for word in command if word != "--overwrite"), "--resume"]
    return command


def _without_flags(arguments: list[str], flags: tuple[str, ...]) -> list[str]:
    """Return `arguments` without these flags and their values."""
    kept = []
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        is_value = previous in flags and not argument.startswith("--")
        if not is_value and argument.partition("=")[0] not in flags:
            kept.append(argument)
    return kept


def _launching_invite() -> tuple[Invite, GeartrainError | None]:
    """Return this machine's invite, and the error if the pool's server belongs here, but cannot be started."""
    server = geartrain.JobServer()
    invite = server.machine_invite()
    if invite is None or server.serves(invite):
        try:
            if server.start_in_background(is_public=False):
                _say("started the pool's server; `geartrain serve --stop` stops it")
        except (GeartrainError, OSError) as error:
            remedy = (
                "" if isinstance(error, GeartrainError) else "\n  set GEARTRAIN_POOL to a folder that you can write"
            )
            return server.offline_invite(), ConfigurationError("the pool's server cannot start: {}{}", error, remedy)
        invite = server.machine_invite()
        assert invite is not None, "the server has written it"
    invite.check_can_launch()
    return invite, None


def _say(line: str) -> None:
    with suppress(OSError):  # a closed pipe must not end the script
        print(f"geartrain: {escape_control_characters(expand_plural_markers(line))}", file=sys.stderr, flush=True)


COMMAND = CommandSpec(
    run,
    heading="Use several machines",
    summary="Run a training script on all machines of the pool.",
    position=2,
    epilog=HELP_EPILOG,
    command_class=_RunCommand,
)
