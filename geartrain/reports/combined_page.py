"""Writes several results into one HTML page."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from markupsafe import Markup

from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import check_output_files, write_files_atomically
from geartrain.reports.rendering import render_template

if TYPE_CHECKING:
    from geartrain.common.result import Result

_CONTENT_MARKER = "<!-- content -->"
"""Encloses the content of every page; see `base.html.jinja`."""


def combine_reports(
    results: Mapping[str, Result], file: str | Path, *, title: str = "Results", overwrite: bool = False
) -> Path:
    """Write the reports of several results as one self-contained HTML page, and return its path.

    Args:
        results: Results of `train`, `compare`, `predict` or other functions, by heading, in page order.
        file: The page to write.
        title: The title of the page.
        overwrite: Replace an existing file.

    Raises:
        ConfigurationError: If `results` is not a mapping of results, or `file` exists.
        OutputError: If the file cannot be written.
    """
    if not isinstance(results, Mapping) or not all(hasattr(result, "to_html") for result in results.values()):
        raise ConfigurationError('results must map headings to results, like {"Run": geartrain.train(...)}')
    path = Path(file)
    check_output_files([path], overwrite)
    parts = {heading: Markup(result.to_html().split(_CONTENT_MARKER)[1]) for heading, result in results.items()}
    page = render_template("combined", title=title, parts=parts)
    write_files_atomically({path: page.encode()})
    return path
