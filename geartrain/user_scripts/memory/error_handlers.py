"""Tells whether a script could catch an out-of-memory error. If not, the simulation goes on without raising it."""

from __future__ import annotations

import ast
import linecache
import sys

from geartrain.common.usercode.stack_frames import is_user_file, model_stack


def may_catch_error() -> bool:
    """Return whether the script or a library has a handler around the running line. A wrong True costs a restart."""
    for filename, line, _ in set(model_stack(sys._getframe())):
        try:
            tree = ast.parse("".join(linecache.getlines(filename)))
        except SyntaxError:  # the file has changed
            return True
        for node in ast.walk(tree):
            if not isinstance(node, ast.stmt) or not node.lineno <= line <= (node.end_lineno or line):
                continue
            if isinstance(node, ast.Try) and node.handlers:
                return True
            if isinstance(node, ast.With) and is_user_file(filename) and _may_suppress(node):
                return True
    return False


def _may_suppress(block: ast.With) -> bool:
    return not all(ast.unparse(item.context_expr).startswith("torch.") for item in block.items)
