"""Render Jinja2 templates into self-contained HTML pages, and Altair charts into static SVG.

Templates escape all values automatically. As a second line of defense, each page has a content security policy that
blocks all network requests and every script except its own.
"""

from __future__ import annotations

import hashlib
import re
import warnings
from base64 import b64encode
from functools import cache
from importlib import resources
from typing import TYPE_CHECKING, Any

from markupsafe import Markup

from geartrain import __version__
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.reports.charts import COLORS
from geartrain.reports.renderer import FigureError, call_renderer

if TYPE_CHECKING:
    import altair as alt
    import jinja2

_INVALID_IN_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def render_template(name: str, /, **context: object) -> str:
    """Render a template. Templates are not type-checked, so pass only views and plain values.

    The name "page" stands for `templates/page.html.jinja`.
    """
    return template_environment().get_template(f"{name}.html.jinja").render(context)


def render_svg(chart: alt.LayerChart | alt.VConcatChart) -> str:
    """Render a chart as a standalone SVG document. Raises `FigureError` if that fails."""
    # Schema validation takes longer than rendering, so it is left to the tests.
    specification = _replace_invalid_xml_chars(chart.to_dict(validate=False))
    svg: str = call_renderer("vegalite_to_svg", specification, allowed_base_urls=[])
    return svg


def warn_about_missing_figure(error: FigureError) -> None:
    """Tell the user that an output lacks a figure. Python shows a repeated warning only once."""
    warnings.warn(f"{error}\n  all other results are saved", stacklevel=1)


@cache
def template_environment() -> jinja2.Environment:
    """Return the shared Jinja2 environment, which escapes all values and raises on undefined names."""
    import jinja2

    environment = jinja2.Environment(
        loader=jinja2.FunctionLoader(_read_template),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.globals.update(
        version=__version__,
        chart_colors=COLORS,
        stylesheet=_read_asset("style.css"),
        script=_read_asset("script.js"),
    )
    environment.filters.update(
        inline_svg=_inline_svg, breakable=_add_word_breaks, plurals=expand_plural_markers, sha256=_script_hash
    )
    environment.policies["json.dumps_kwargs"] = {"separators": (",", ":"), "allow_nan": False}
    return environment


def _script_hash(script: str) -> str:
    return b64encode(hashlib.sha256(script.encode()).digest()).decode()


def _read_asset(name: str) -> Markup:
    return Markup(_read_template(name))


def _read_template(name: str) -> str:
    return resources.files("geartrain.reports").joinpath("templates", name).read_text(encoding="utf-8")


def _inline_svg(chart: alt.LayerChart) -> Markup:
    """Render a chart for embedding in HTML, which needs no XML namespaces. Vega escapes all text in it."""
    try:
        svg = render_svg(chart)
    except FigureError as error:
        warn_about_missing_figure(error)
        return Markup('<p class="note">{}</p>').format(str(error))
    root, _, content = svg.partition(">")
    return Markup(re.sub(r' xmlns(:\w+)?="[^"]*"', "", root) + ">" + content)


def _add_word_breaks(text: str) -> Markup:
    """Escape `text` and allow line breaks after the separators of a strategy string like `top_k:density=0.01`."""
    return Markup("<wbr>").join(re.split(r"(?<=[_:,=])(?=\S)", text))


def _replace_invalid_xml_chars(value: Any) -> Any:
    """Replace the characters that XML forbids in all strings of a chart specification. The renderer fails on them."""
    if isinstance(value, dict):
        return {key: _replace_invalid_xml_chars(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace_invalid_xml_chars(item) for item in value]
    return _INVALID_IN_XML.sub("\ufffd", value) if isinstance(value, str) else value
