"""A whole HTML file with its style and script in it. It asks the network for nothing and runs no other script.

What pages show is escaped where it is written (`geartrain.analysis.report.charts.svg`). Should that ever be forgotten, the page's own
policy keeps browsers from running what came in: scripts must have the checksum of ours.
"""

from __future__ import annotations

import hashlib
from base64 import b64encode
from importlib import resources

from geartrain.analysis.report.charts.svg import element, text


def document(title: str, body: str, before: str = "") -> str:
    """The file.

    Args:
        title: plain text.
        body: markup of the main part.
        before: markup in front of it.
    """
    script = _asset("script.js")
    digest = b64encode(hashlib.sha256(script.encode()).digest()).decode()
    policy = f"default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{digest}'"
    head = [
        '<meta charset="utf-8">',
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        '<meta name="color-scheme" content="light dark">',
        element("title", text(title)),
        f"<style>{_asset('style.css')}</style>",
    ]
    inside = before + element("main", body) + '<div id="tip" role="status"></div>'
    start = f'<!doctype html>\n<html lang="en"><head>{"".join(head)}</head>\n'
    return f"{start}<body>{inside}\n<script>{script}</script></body></html>\n"


def _asset(name: str) -> str:
    return resources.files("geartrain.analysis.report").joinpath(name).read_text(encoding="utf-8")
