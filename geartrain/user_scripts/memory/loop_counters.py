"""Reads the source of a running loop to find its counters, and the values at which it does something new.

A script evaluates if `step % 500 == 0`, unfreezes if `epoch == 3`, and lengthens its sequences with `step`. So the
iterations worth running are the first in which a comparison of a counter changes its result, and the last.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from geartrain.user_scripts.memory.verdict import MAX_TRAINING_STEPS

LoopNode = ast.For | ast.While

_PURE_FUNCTIONS = ("len", "min", "max", "int", "abs")
_PROGRESS_BARS = ("tqdm", "track")
_ARGUMENT = "counter"


@dataclass
class LoopCounter:
    """A variable or attribute that counts the iterations of a loop.

    Attributes:
        name: Its source text, such as "self.step".
        values: The later values that are worth running, in increasing order.
    """

    name: str
    values: list[int]


class _UnknownValueError(Exception):
    """An expression cannot be evaluated without running the script's code, or is not a number."""


def find_counters(loop: LoopNode, variables: Mapping[str, Any]) -> list[LoopCounter]:
    """Return the counters of a running loop that have values worth running. `variables` are those that it sees."""
    counters = []
    for name, sequence in _counter_ranges(loop, variables).items():
        is_used = any(_reads(statement, name) for statement in loop.body)
        try:
            current = _evaluate(ast.parse(name, mode="eval").body, variables)
        except _UnknownValueError:
            continue
        if not is_used or type(current) is not int:
            continue
        if sequence is None:
            later = range(current + 1, current + MAX_TRAINING_STEPS)
        else:
            later = range(current + sequence.step, sequence.stop, sequence.step)
        end = _first_exit(loop, name, variables, current, later)
        if end is not None:
            later = range(later.start, end, later.step)
        has_end = sequence is not None or end is not None
        values = _choose_values(_conditions(loop, name, variables), current, later, has_end)
        if values:
            counters.append(LoopCounter(name, values))
    return counters


def find_items(loop: LoopNode, variables: Mapping[str, Any]) -> Sequence[Any]:
    """Return the list or tuple that a loop iterates over, or nothing. A literal gives the source text of its items."""
    if not isinstance(loop, ast.For):
        return ()
    iterable = _iterated_data(loop)
    if isinstance(iterable, ast.List | ast.Tuple):
        return tuple(dict.fromkeys(ast.unparse(item) for item in iterable.elts))
    if not isinstance(iterable, ast.Name | ast.Attribute):  # a slice would be a copy of what the loop reads
        return ()
    try:
        items = _evaluate(iterable, variables)
    except _UnknownValueError:
        return ()
    return items if isinstance(items, list | tuple) else ()


def find_batch_source(loop: LoopNode, variables: Mapping[str, Any]) -> Any:
    """Return what a loop passes to `next`, or else what it iterates over or calls to get that. None if unknown."""
    calls = [node for node in ast.walk(loop) if isinstance(node, ast.Call) and ast.unparse(node.func) == "next"]
    sources: list[ast.expr] = [call.args[0] for call in calls if isinstance(call.args[0], ast.Name | ast.Attribute)]
    if not sources and isinstance(loop, ast.For):
        iterable = _iterated_data(loop)
        sources = [iterable.func if isinstance(iterable, ast.Call) else iterable]
    if len(set(map(ast.unparse, sources))) != 1 or not isinstance(sources[0], ast.Name | ast.Attribute):
        return None
    try:
        return _evaluate(sources[0], variables)
    except _UnknownValueError:
        return None


def evaluate_integer(expression: ast.expr, variables: Mapping[str, Any]) -> int | None:
    """Return the value of an expression, or None if it is no integer or would run the script's code."""
    try:
        value = _evaluate(expression, variables)
    except _UnknownValueError:
        return None
    return value if isinstance(value, int) else None


def _counter_ranges(loop: LoopNode, variables: Mapping[str, Any]) -> dict[str, range | None]:
    """Return the names of a loop's counters with their values, or with None for one that `+= 1` advances."""
    counters: dict[str, range | None] = {}
    for node in _own_nodes(loop):
        if not isinstance(node, ast.AugAssign) or not isinstance(node.target, ast.Name | ast.Attribute):
            continue
        if isinstance(node.op, ast.Add) and ast.unparse(node.value) == "1":
            counters[ast.unparse(node.target)] = None
    if isinstance(loop, ast.For):
        target = loop.target.elts[0] if isinstance(loop.target, ast.Tuple) else loop.target
        try:
            sequence = _iterated_range(loop.iter, variables)
        except _UnknownValueError:
            return counters
        if isinstance(target, ast.Name) and sequence.step > 0:
            counters[target.id] = sequence
    return counters


def _iterated_range(iterable: ast.expr, variables: Mapping[str, Any]) -> range:
    """Return the numbers that `range`, `enumerate` or a progress bar around them yields."""
    iterable = _without_progress_bar(iterable)
    if not isinstance(iterable, ast.Call):
        value = _evaluate(iterable, variables)
        value = getattr(value, "iterable", value)  # of a progress bar
        if isinstance(value, range):
            return value
        raise _UnknownValueError
    function = _function_name(iterable)
    if function in ("range", "trange"):
        return range(*(_evaluate(argument, variables) for argument in iterable.args))
    if function != "enumerate":
        raise _UnknownValueError
    length = ast.Call(ast.Name("len", ast.Load()), [_without_progress_bar(iterable.args[0])], [])
    starts = [*iterable.args[1:], *(keyword.value for keyword in iterable.keywords)]
    start = _evaluate(starts[0], variables) if starts else 0
    return range(start, start + _evaluate(length, variables))


def _iterated_data(loop: ast.For) -> ast.expr:
    iterable = _without_progress_bar(loop.iter)
    if isinstance(iterable, ast.Call) and _function_name(iterable) == "enumerate" and iterable.args:
        return _without_progress_bar(iterable.args[0])
    return iterable


def _without_progress_bar(iterable: ast.expr) -> ast.expr:
    if isinstance(iterable, ast.Call) and _function_name(iterable) in _PROGRESS_BARS and iterable.args:
        return iterable.args[0]
    return iterable


def _function_name(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes inside `parent` that are not in a nested loop or function."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, LoopNode | ast.FunctionDef):
            yield node
            yield from _own_nodes(node)


def _is_read_of(node: ast.AST, name: str) -> bool:
    return isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load) and ast.unparse(node) == name


def _reads(expression: ast.AST, name: str) -> bool:
    return any(_is_read_of(node, name) for node in ast.walk(expression))


def _evaluate(expression: ast.expr, variables: Mapping[str, Any]) -> Any:
    for node in ast.walk(expression):
        is_call = isinstance(node, ast.Call) and ast.unparse(node.func) not in _PURE_FUNCTIONS
        if is_call or isinstance(node, ast.NamedExpr):
            raise _UnknownValueError
    try:
        return eval(ast.unparse(expression), dict(variables))
    except Exception as error:  # such as a variable that is assigned only later
        raise _UnknownValueError from error


def _as_function(expression: ast.expr, name: str, variables: Mapping[str, Any]) -> Callable[[int], bool] | None:
    """Return the truth of an expression as a function of the counter, or None if it depends on more than numbers."""
    constants: dict[str, Any] = {}
    try:
        source = ast.unparse(_substitute(expression, name, variables, constants))
    except _UnknownValueError:
        return None
    function: Callable[[int], bool] = eval(f"lambda {_ARGUMENT}: not not ({source})", constants)
    return function


# As a recursive closure, this would keep `variables`, and so the script's tensors, until a garbage collection.
def _substitute(node: Any, name: str, variables: Mapping[str, Any], constants: dict[str, Any]) -> Any:
    """Return an expression of only the counter and of names in `constants`, to which their values are added."""
    if isinstance(node, list):
        return [_substitute(item, name, variables, constants) for item in node]
    if not isinstance(node, ast.expr):
        return node
    if _is_read_of(node, name):
        return ast.Name(_ARGUMENT)
    if not _reads(node, name):
        value = _evaluate(node, variables)
        if not isinstance(value, int | float | list | tuple | set | dict | range | None):
            raise _UnknownValueError
        constant = f"constant{len(constants)}"
        constants[constant] = value
        return ast.Name(constant)
    if not isinstance(node, ast.BoolOp | ast.BinOp | ast.UnaryOp | ast.Compare):
        raise _UnknownValueError
    fields = {field: _substitute(child, name, variables, constants) for field, child in ast.iter_fields(node)}
    return type(node)(**fields)


def _first_change(condition: Callable[[int], bool], current: int, later: range) -> int | None:
    try:
        now = condition(current)
        return next((value for value in later[:MAX_TRAINING_STEPS] if condition(value) is not now), None)
    except (ArithmeticError, TypeError):  # an interval of 0 or None, which the script checks first
        return None


def _first_exit(loop: LoopNode, name: str, variables: Mapping[str, Any], current: int, later: range) -> int | None:
    """Return the first value of the counter at which the loop's test or a `break` ends it."""
    tests = [loop.test] if isinstance(loop, ast.While) else []
    for node in _own_nodes(loop):
        if isinstance(node, ast.If) and isinstance(node.body[-1], ast.Break | ast.Return):
            tests.append(node.test)
    exits = []
    for test in tests:
        condition = _as_function(test, name, variables) if _reads(test, name) else None
        if condition is not None and (value := _first_change(condition, current, later)) is not None:
            exits.append(value)
    return min(exits, default=None)


def _conditions(loop: LoopNode, name: str, variables: Mapping[str, Any]) -> list[Callable[[int], bool]]:
    """Return the comparisons of a counter in a loop's body, and their combinations."""
    expressions: list[ast.expr] = []
    for node in ast.walk(loop):
        if isinstance(node, ast.BoolOp):
            # The other operands may test the rank, and all ranks have to choose the same values.
            expressions.append(ast.BoolOp(node.op, [value for value in node.values if _reads(value, name)]))
        elif isinstance(node, ast.Compare) or (isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod)):
            expressions.append(node)
    functions = [_as_function(expression, name, variables) for expression in expressions if _reads(expression, name)]
    return [function for function in functions if function is not None]


def _choose_values(conditions: Sequence[Callable[[int], bool]], current: int, later: range, has_end: bool) -> list[int]:
    """Return few values among which each condition changes. Step 500 also does what every tenth step does."""
    changes = []
    for condition in conditions:
        value = _first_change(condition, current, later)
        if value is not None:
            changes.append((value, condition))
    chosen: list[int] = []
    for value, condition in sorted(changes, key=lambda change: -change[0]):
        if all(condition(other) is condition(current) for other in chosen):
            chosen.append(value)
    if has_end:
        chosen += later[-1:]
    return sorted(set(chosen))
