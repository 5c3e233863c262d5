"""Writes the tables of results as LaTeX."""

from __future__ import annotations

import re

from rich.table import Table

from geartrain.common.terminal_text import expand_plural_markers

_REPLACEMENTS = {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    # In TeX's default font encoding, these three would print other characters.
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    # At the start of a row, these two would be taken for arguments of the line break before it.
    "[": "{[}",
    "*": "{*}",
    "+/-": r"$\pm$",
    **{character: "\\" + character for character in "&%$#_{}"},
}
_SPECIAL = re.compile("|".join(re.escape(text) for text in _REPLACEMENTS))


def escape_latex(text: str) -> str:
    """Return LaTeX that prints `text` on one line."""
    text = _SPECIAL.sub(lambda match: _REPLACEMENTS[match[0]], " ".join(text.split()))
    text = re.sub(r"(^|(?<=\d ))us\b", r"\\textmu{}s", text)
    text = re.sub(r"^-(?=\d)", "$-$", text)
    return re.sub(r"-(?=-)", "-{}", text)  # two hyphens would become a dash


def latex_comment(text: str) -> str:
    """Return `text` as lines of comment."""
    return "".join(f"% {line}\n" for line in expand_plural_markers(text).splitlines())


def latex_table(table: Table) -> str:
    """Return a `tabular` for the package booktabs, preceded by its title as a comment. Bold rows stay bold."""
    alignments = "".join("l" if column.justify == "left" else "r" for column in table.columns)
    headers = [_header(str(column.header), column.justify) for column in table.columns]
    lines = [rf"\begin{{tabular}}{{{alignments}}}", r"\toprule", " & ".join(headers) + r" \\", r"\midrule"]
    rows = zip(*(column.cells for column in table.columns), strict=True)
    for row, values in zip(table.rows, rows, strict=True):
        cells = ["--" if value == "-" else escape_latex(str(value)) for value in values]
        if row.style == "bold":
            cells = [rf"\textbf{{{cell}}}" for cell in cells]
        lines.append(" & ".join(cells) + r" \\")
        if row.end_section:
            lines.append(r"\addlinespace")
    lines += [r"\bottomrule", r"\end{tabular}", ""]
    return latex_comment(str(table.title or "")) + "\n".join(lines)


def _header(text: str, justify: str) -> str:
    lines = [escape_latex(line) for line in text.splitlines()]
    if len(lines) < 2:
        return "".join(lines)
    alignment = "l" if justify == "left" else "r"
    return rf"\begin{{tabular}}[b]{{@{{}}{alignment}@{{}}}}" + r"\\".join(lines) + r"\end{tabular}"
