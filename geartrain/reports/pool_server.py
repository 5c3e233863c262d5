"""The web server of `geartrain status --web`. It is read-only, and listens on loopback.

Other users of this machine can reach loopback, so the URL has a random token. Any website can make a browser send
requests there under a name of its own, so the `Host` header is checked too.
"""

from __future__ import annotations

import secrets
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from geartrain.reports.rendering import render_template

_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class PoolPageServer(ThreadingHTTPServer):
    """Serves a page on a free port. Its script asks for `content` every second.

    Attributes:
        content: The result of `render_pool_page`. Any thread may replace it.
    """

    def __init__(self, content: str) -> None:
        super().__init__(("127.0.0.1", 0), _PoolPageHandler)
        self.content = content
        self.token = secrets.token_urlsafe(16)
        self.url = f"http://127.0.0.1:{self.server_port}/{self.token}/"


class _PoolPageHandler(BaseHTTPRequestHandler):
    server: PoolPageServer
    timeout = 10

    def do_GET(self) -> None:
        # Any port is accepted, since `ssh -L` may forward another one.
        host = self.headers.get("Host", "").partition(":")[0]
        token, _, resource = self.path.removeprefix("/").partition("/")
        if host not in ("127.0.0.1", "localhost") or not secrets.compare_digest(
            token.encode(), self.server.token.encode()
        ):
            self.send_error(HTTPStatus.FORBIDDEN, explain="Open the address that `geartrain status --web` has printed")
        elif resource == "":
            nonce = secrets.token_urlsafe(16)
            page = render_template("pool", content=self.server.content, nonce=nonce, token=token)
            self._send(
                page, f"style-src 'unsafe-inline'; script-src 'nonce-{nonce}'; connect-src 'self'; img-src data:"
            )
        elif resource == "content":
            self._send(self.server.content, "sandbox")
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, since each request has the token."""

    def _send(self, html: str, policy: str) -> None:
        body = html.encode(errors="replace")
        policy = f"default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; {policy}"
        self.send_response(HTTPStatus.OK)
        for name, value in {**_HEADERS, "Content-Security-Policy": policy, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)
