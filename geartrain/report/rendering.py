"""Render Jinja2 templates into self-contained HTML pages, and Altair charts into static SVG.

Templates escape all values automatically. As a second line of defense, each page has a content security policy that
blocks all network requests and every script except its own.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
import sys
from base64 import b64encode
from functools import cache
from importlib import resources
from typing import TYPE_CHECKING, Any

from markupsafe import Markup

from geartrain import __version__
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.report.charts import COLORS

if TYPE_CHECKING:
    import altair as alt
    import jinja2

_TEMPLATE_PACKAGE = "geartrain.report"
_SVG_RENDER_SCRIPT = "import vl_convert; print(vl_convert.vegalite_to_svg(input(), allowed_base_urls=[]), end='')"
_INVALID_IN_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def render_template(name: str, /, **context: object) -> str:
    """Render `templates/<name>.html.jinja`. Templates are not type-checked, so pass only views and plain values."""
    return template_environment().get_template(f"{name}.html.jinja").render(context)


def render_svg(chart: alt.LayerChart | alt.VConcatChart) -> str:
    """Render a chart as a standalone SVG document."""
    # Schema validation takes longer than rendering, so it is left to the tests.
    spec = _replace_invalid_xml_chars(chart.to_dict(validate=False))
    if _renderer_pid() != os.getpid():
        # vl-convert's thread does not survive a fork, so rendering in this process would wait forever.
        command = [sys.executable, "-P", "-X", "utf8", "-c", _SVG_RENDER_SCRIPT]
        return subprocess.check_output(command, input=json.dumps(spec), encoding="utf-8")
    import vl_convert

    return vl_convert.vegalite_to_svg(spec, allowed_base_urls=[])


@cache
def _renderer_pid() -> int:
    """Return the ID of the process that rendered the first chart, so that a forked child can detect the fork."""
    return os.getpid()


@cache
def template_environment() -> jinja2.Environment:
    """Return the shared Jinja2 environment, which escapes all values and raises on undefined names."""
    import jinja2

    environment = jinja2.Environment(
        loader=jinja2.PackageLoader(_TEMPLATE_PACKAGE),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    script = _read_asset("script.js")
    environment.globals.update(
        version=__version__,
        chart_colors=COLORS,
        stylesheet=_read_asset("style.css"),
        script=script,
        script_hash=b64encode(hashlib.sha256(script.encode()).digest()).decode(),
    )
    environment.filters.update(inline_svg=_inline_svg, breakable=_add_word_breaks, plurals=expand_plural_markers)
    environment.policies["json.dumps_kwargs"] = {"separators": (",", ":"), "allow_nan": False}
    return environment


def _read_asset(name: str) -> Markup:
    return Markup(resources.files(_TEMPLATE_PACKAGE).joinpath("templates", name).read_text(encoding="utf-8"))


def _inline_svg(chart: alt.LayerChart) -> Markup:
    """Render a chart for embedding in HTML, which needs no XML namespaces. Vega escapes all text in it."""
    root, _, content = render_svg(chart).partition(">")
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
