"""The flags and arguments that several commands share."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Annotated, Any

import typer

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.trainer.run.config import OPTION_SPECS


def training_flag(name: str, *spellings: str) -> Any:
    """Return the Typer option for a training option, with the help that `trainer/run/config.py` declares."""
    spec = OPTION_SPECS[name]
    text = re.sub(r"`(\w+)`", lambda match: "--" + match[1].replace("_", "-"), spec.help)
    text = re.sub(r"Default: (.*)\.$", r"(default: \1)", text)
    return typer.Option(*spellings, metavar=spec.metavar, help=text)


DetailsFlag = Annotated[bool, typer.Option("--details", help="Show all columns, notes and sources.")]
NodesFlag = Annotated[
    int | None,
    typer.Option(metavar="N", min=1, help="With --pool, wait for N machines, with this one. (default: all online)"),
]
JsonFlag = Annotated[bool, typer.Option("--json", help="Print JSON (SI units) instead of text.")]
VerboseFlag = Annotated[
    bool, typer.Option("--verbose", help="Show the log on stderr: watchdog, checkpoints and cache use.")
]
OverwriteFlag = Annotated[bool, typer.Option("--overwrite", help="Replace earlier results.")]
TrustFlag = Annotated[
    bool,
    typer.Option("--trust", help="Allow DIR's files to run the Python code that they name. Only for files you trust."),
]
TimeoutFlag = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help='End a run that makes no progress for this long. (default: "10 min")',
        show_default=False,
    ),
]
DeviceFlag = Annotated[str | None, training_flag("device")]
LogToFlag = Annotated[list[str] | None, training_flag("log_to")]
LogEveryFlag = Annotated[int, training_flag("log_every")]
ComputeModelFlag = Annotated[
    str | None,
    typer.Option(
        metavar="MODEL",
        help='How compute time is estimated: fitted, roofline[:efficiency=0.5], "constant:10 us" a kernel, '
        "profile:v100 (or a100, p100), measured (of a task, on this machine). "
        "(default: measured for a task on cluster local, fitted otherwise)",
    ),
]
BatchSplitFlag = Annotated[
    str | None,
    typer.Option(
        metavar="equal|speed",
        help="Give every worker an equal share of the batch, or one in proportion to the speed of its device. "
        "(default: as the cluster file says, else equal)",
        show_default=False,
    ),
]


def given_parameters(context: typer.Context) -> frozenset[str]:
    """Return the names of the parameters given explicitly on the command line."""
    given = set()
    for name in context.params:
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            given.add(name)
    return frozenset(given)


def reject_flags(context: typer.Context, names: Collection[str], reason: str) -> None:
    """Raise `ConfigurationError` if any of the parameters `names` was given, even with its default value."""
    given = given_parameters(context)
    options = []
    for param in context.command.params:
        if param.name in given and param.name in names:
            flag = max(param.opts, key=len)
            options.append(Option(flag.removeprefix("--").replace("-", "_")))
    if options:
        template = "{}; leave out " + ", ".join(["{}"] * len(options))
        raise ConfigurationError(template, reason, *options)


def drop_unset(**options: object) -> dict[str, Any]:
    """Return the options that are not None, so that the called function uses its own defaults for the others."""
    return {name: value for name, value in options.items() if value is not None}
