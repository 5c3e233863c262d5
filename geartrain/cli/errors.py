"""Turns empty arguments, exceptions, Ctrl-C and exits in user code into one message and an exit code."""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import typer
from typer.core import TyperGroup

from geartrain.cli.config_file import expand_config_file
from geartrain.cli.help_layout import format_command_help
from geartrain.cli.output import flush_stdout, output_to_stderr, print_error, print_notes
from geartrain.cli.resume_option import fill_default_resume_folder
from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError, PreemptedError, RunError
from geartrain.common.options import Option, options_as_flags
from geartrain.common.usercode.exit_guard import intercept_os_exit

T = TypeVar("T")

PREEMPTED_EXIT_CODE = 75
"""EX_TEMPFAIL of sysexits.h: the same command should be tried again later."""

ARGUMENTS_KEY = "geartrain.arguments"
"""Where the `meta` of a command's context has its arguments, with those from a config file."""

_ADVICE_BY_FOREIGN_FLAG = {
    **dict.fromkeys(
        ("--nproc-per-node", "--nnodes", "--world-size", "--gpus", "--num-gpus", "--num-processes"),
        "give the total number of processes as --workers N",
    ),
    "--model": "give the model as --workload NAME or --task NAME",
    "--per-device-train-batch-size": "predict calls it --micro-batch",
    "--gradient-accumulation-steps": "give predict the global --batch and the --micro-batch",
    "--use-liger-kernel": "predict calls it --fused-loss",
}
"""Advice for flags that users know from other tools, and that no similar spelling would lead to."""

_USAGE_ERROR: Any = typer.BadParameter.__base__  # Typer does not export click's UsageError


class CommandGroup(TyperGroup):
    """The top-level Typer command group, which handles Ctrl-C, empty arguments and exits in user code.

    Commands exit through `typer.Exit`, so any `SystemExit` comes from user code.
    """

    def format_help(self, ctx: Any, formatter: Any) -> None:
        commands: dict[str, Any] = dict(self.commands)
        summaries: dict[str, dict[str, str]] = {}
        for name, command in commands.items():
            summaries.setdefault(command.rich_help_panel, {})[name] = command.short_help
        formatter.write(format_command_help(self, ctx, summaries))

    def make_context(self, *args: Any, **extra: Any) -> Any:
        """Parse the command line, exiting with code 130 on Ctrl-C."""
        with _exit_on_interrupt(), _reword_usage_errors():
            return super().make_context(*args, **extra)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Return the selected command and its arguments, rejecting empty ones."""
        name, command, remaining = super().resolve_command(ctx, args)
        if command is not None and command.allow_interspersed_args:  # otherwise, they are those of a user's script
            if any("--config" in parameter.opts for parameter in command.params):
                remaining = expand_config_file(command, remaining)
            if any("--resume" in parameter.opts for parameter in command.params):
                remaining = fill_default_resume_folder(remaining)
            check_command_line_args(command, name, ctx, remaining)
            ctx.meta[ARGUMENTS_KEY] = list(remaining)
        return name, command, remaining

    def invoke(self, ctx: Any) -> Any:
        """Run a command. Ctrl-C becomes exit code 130, an exit in a user's file a ConfigurationError."""
        try:
            with intercept_os_exit(), options_as_flags(), _exit_on_interrupt(), _reword_usage_errors():
                return super().invoke(ctx)
        except SystemExit as exit_error:
            if isinstance(exit_error.__context__, BrokenPipeError):  # the reader closed the pipe
                raise
            from geartrain.common.usercode.stack_frames import format_source_location, user_traceback

            location = format_source_location(user_traceback(exit_error)[-1])
            raise ConfigurationError(
                f"the command was ended by an exit with status {exit_error.code or 0}\n      {location}\n"
                "  code that geartrain calls must return: raise an error instead"
            ) from exit_error


@contextmanager
def _exit_on_interrupt() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt as error:
        print("interrupted", file=sys.stderr)
        raise typer.Exit(130) from error


@contextmanager
def _reword_usage_errors() -> Iterator[None]:
    """Report the parser's errors like all others: the problem first, and then what to do."""
    try:
        yield
    except _USAGE_ERROR as error:
        flag = getattr(error, "option_name", "")
        advice = _ADVICE_BY_FOREIGN_FLAG.get(flag.replace("_", "-"))
        if advice:
            problem = f"No such option: {flag}\n  {advice}"
        else:
            problem = error.format_message()
        command = error.ctx.command_path if error.ctx else "geartrain"
        raise ConfigurationError(f"{problem}\n  see `{command} --help`") from error


def check_command_line_args(command: Any, name: str | None, parent: Any, args: list[str]) -> None:
    """Raise `ConfigurationError` if an argument of the command is empty.

    Python treats an empty path as the current directory, so `--out "$DIR"` would write there if DIR is unset.

    Args:
        command, name: The Typer command and its name.
        parent: The context of the command's group.
        args: The arguments after the command name.
    """
    ctx = command.context_class(command, info_name=name, parent=parent, **command.context_settings)
    try:
        parsed, _, _ = command.make_parser(ctx).parse_args(list(args))
    except Exception:  # reported when the command itself parses them
        return
    for parameter, value in parsed.items():
        values = value if isinstance(value, list | tuple) else [value]
        if any(isinstance(item, str) and not item.strip() for item in values):
            raise ConfigurationError(
                f"{_cli_parameter_name(command, parameter)} is empty: is a shell variable not set?"
            )


def _cli_parameter_name(command: Any, name: str) -> str:
    """Return a parameter's flag, or its upper-case name if it is positional."""
    param = next(parameter for parameter in command.params if parameter.name == name)
    return str(param.opts[0] if param.param_type_name == "option" else name.upper())


def run_and_report(
    command: Callable[[], T], show: Callable[[T], int], as_json: bool, timeout: str | None = None
) -> int:
    """Call `command`, and return the exit code with which `show` prints its result.

    Under a launcher, all processes call `command`, but only the first prints the result. An error appears once in each
    output. All return the first one's code, because a launcher restarts a node only if its own processes fail.
    """
    from geartrain.runtime.launch.launch import join_launch  # imports PyTorch

    if as_json:  # what the task or a library prints must not corrupt the JSON
        command = output_to_stderr()(command)
    with join_launch(timeout) as launch:
        if launch.topology is None:
            return show(command())
        if launch.rank == 0:
            print_notes(f"geartrain: {launch.topology}")
        code = 1
        try:
            with launch.together():
                result = command()
            if launch.rank == 0:
                code = show(result)
                flush_stdout()
        except Exception as error:
            if launch.topology.env.is_first_in_its_output or launch.is_broken:
                code = report_error(error)
        # Only now may the others exit: once one of them has failed, the launcher ends this one.
        return code if launch.is_broken else launch.on_rank_zero(lambda: code)


def reject_engine_under_launcher(engine: str) -> None:
    """Raise `ConfigurationError` if several launched processes would each simulate or emulate the whole run."""
    from geartrain.runtime.launch.launch import current_launch  # imports PyTorch

    if engine != "real" and current_launch().size > 1:
        raise ConfigurationError(
            "{} starts its own processes; run it without a launcher, or give {}",
            Option("engine", engine),
            Option("engine", "real"),
        )


def report_error(error: BaseException) -> int:
    """Print the error and return the exit code for it. Bugs in geartrain are re-raised."""
    if isinstance(error, BrokenPipeError):  # the reader closed the pipe
        return 1
    actionable = error if isinstance(error, GeartrainError) else as_actionable_error(error)
    if actionable is None:
        raise error
    print_error(actionable)
    if isinstance(actionable, PreemptedError):
        return PREEMPTED_EXIT_CODE
    return 2 if isinstance(actionable, ConfigurationError) else 1


def as_actionable_error(error: BaseException) -> GeartrainError | None:
    """Convert an error in user code, or a memory or OS error, to a `GeartrainError`. Return None for others."""
    if "geartrain.common.usercode.stack_frames" in sys.modules:  # otherwise no user code has run
        from geartrain.common.usercode.stack_frames import as_user_error

        user_error = as_user_error(error)
        if user_error is not None:
            return user_error
    if isinstance(error, ModuleNotFoundError) and error.name == "torch":
        return ConfigurationError(
            "this needs PyTorch, which is not installed; install it with `pip install torch`\n"
            "  without it, predict works for the common exact strategies and built-in workloads "
            "with default options; Llama 3 and Qwen3, among others, also take tuning=lora and seq_len=2048"
        )
    if isinstance(error, MemoryError) or "can't allocate memory" in str(error):
        return RunError("this machine has too little memory; use a smaller model, a smaller batch or fewer ranks")
    if isinstance(error, OSError):
        filename_note = f" ({error.filename})" if error.filename else ""
        text = f"the system refused: {error.strerror or error}{filename_note}"
        return OutputError(f"{text}\n  free some disk space" if error.errno == errno.ENOSPC else text)
    return None
