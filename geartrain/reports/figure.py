"""`Figure`, a chart in the size of a paper's column, which notebooks show without a network."""

from __future__ import annotations

import re
from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import check_output_files, make_folder, write_files_atomically
from geartrain.reports.renderer import call_renderer
from geartrain.reports.rendering import render_svg

if TYPE_CHECKING:
    import altair as alt

FIGURE_WIDTH_PIXELS = 351
"""At `_POINTS_PER_PIXEL`, this is 3.25 inches, a column of a two-column paper."""

_POINTS_PER_PIXEL = 2 / 3  # the charts' text of 12 pixels becomes 8 points
_PNG_PIXELS_PER_INCH = 300
_NOTEBOOK_ZOOM = 1.4
_SVG_SIZE = re.compile(r'width="([\d.]+)" height="([\d.]+)"')


@dataclass(frozen=True, repr=False)
class Figure:
    """A figure for a paper: 3.25 inches wide, with text of 8 points. A notebook shows it as an image.

    Attributes:
        chart: The Altair chart. To change it, make a new figure: `Figure(figure.chart.properties(width=700))`.
    """

    chart: alt.LayerChart | alt.VConcatChart

    def save(self, file: str | Path, *, overwrite: bool = False) -> Path:
        """Write the figure as PDF, SVG or PNG (300 dpi), as the name says, and return the path.

        Raises:
            ConfigurationError: If the name has another suffix.
            TaskError, OutputError: If the file exists and `overwrite` is not set, or if it cannot be written.
        """
        path = Path(file)
        check_figure_path(path, overwrite)
        content = self.encode(path.name)
        make_folder(path.parent)
        write_files_atomically({path: content})
        return path

    def encode(self, file_name: str) -> bytes:
        """Return the contents of a PDF, SVG or PNG file of that name."""
        return _convert(render_svg(self.chart), Path(file_name).suffix)

    def _repr_mimebundle_(self, include: object = None, exclude: object = None) -> tuple[dict[str, Any], ...]:
        """Return a PNG for Jupyter. Altair's own output would load scripts from the web whenever it is viewed."""
        svg = render_svg(self.chart)
        width, _ = _size_in_pixels(svg)
        data = {"image/png": b64encode(_convert(svg, ".png")).decode(), "text/plain": repr(self)}
        return data, {"image/png": {"width": round(_NOTEBOOK_ZOOM * width)}}

    def __repr__(self) -> str:
        return '<Figure: write it with .save("figure.pdf")>'


def check_figure_path(path: Path, overwrite: bool) -> None:
    """Raise the errors of `Figure.save` that do not depend on the figure."""
    if path.suffix not in (".pdf", ".png", ".svg") or path.is_dir():
        raise ConfigurationError(f"cannot draw into {str(path)!r}: give a file that ends in .pdf, .png or .svg")
    check_output_files([path], overwrite)


def _size_in_pixels(svg: str) -> tuple[float, float]:
    match = _SVG_SIZE.search(svg)
    assert match is not None, "Vega gives the root element a size"
    return float(match[1]), float(match[2])


def _convert(svg: str, suffix: str) -> bytes:
    width, height = _size_in_pixels(svg)
    # The converter takes a number without a unit for points, but browsers and editors take it for pixels.
    unit = "pt" if suffix == ".svg" else ""
    size = f'width="{width * _POINTS_PER_PIXEL:g}{unit}" height="{height * _POINTS_PER_PIXEL:g}{unit}"'
    svg = _SVG_SIZE.sub(size, svg, count=1)
    if suffix == ".svg":
        return svg.encode()
    if suffix == ".pdf":
        return bytes(call_renderer("svg_to_pdf", svg))
    return bytes(call_renderer("svg_to_png", svg, ppi=_PNG_PIXELS_PER_INCH))
