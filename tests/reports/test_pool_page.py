"""`geartrain status --web`: who may read the page, and what a real browser shows."""

import http.client
import re
import subprocess
import threading
import urllib.request
from contextlib import closing
from dataclasses import replace

import pytest

from geartrain.elastic.heartbeat import encode_heartbeat
from geartrain.network.client import Client
from geartrain.reports.pool_page import ProgressTrace, render_pool_page
from geartrain.reports.pool_server import PoolPageServer
from tests.elastic.test_status import LAPTOP, NOW, PC, RECORD, VM, summarize
from tests.network.test_client import wait_until
from tests.pool.machines import Machines
from tests.pool.test_overview import heard, pool
from tests.reports.test_browser import BROWSER, FLAGS
from tests.tiers import slow

MARKUP = "<img src=x onerror=console.log(1)></pre><script>console.log(2)</script>"


def content_of(scene):
    trace = ProgressTrace()
    if scene == "idle":
        return render_pool_page(pool(vm=heard()), trace)
    for step in range(0, 1401, 20):
        members = (PC, VM) if step > 400 else (PC.replace(stop=100),)
        trace.add(summarize(RECORD.replace(step=step, loss=0.9 + 300 / (step + 100), members=members)))
    if scene == "running":
        return render_pool_page(pool(summarize(), vm=heard(state="starting")), trace)
    record = RECORD.replace(spec=RECORD.spec.replace(name=MARKUP)).with_event("refused", LAPTOP, NOW, MARKUP)
    error = f"ModuleNotFoundError: No module named 'trl'\n  {MARKUP}"
    return render_pool_page(pool(summarize(record), vm=heard(), laptop=heard(state="failed", error=error)), trace)


@pytest.fixture
def server():
    with PoolPageServer("private content") as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("method", "path", "host", "code"),
    [
        ("GET", "/{}/", "127.0.0.1:80", 200),
        ("GET", "/{}/content", "localhost:8000", 200),
        ("GET", "/", "127.0.0.1", 403),
        ("GET", "/content", "127.0.0.1", 403),
        ("GET", "/{}x/content", "127.0.0.1", 403),
        ("GET", "/{}/", "127.0.0.1.example.org", 403),
        ("GET", "/{}/", "", 403),
        ("GET", "/{}/../invite", "127.0.0.1", 404),
        ("POST", "/{}/", "127.0.0.1", 501),
    ],
)
def test_page_needs_its_token_and_a_local_host_name(server, method, path, host, code):
    assert server.server_address[0] == "127.0.0.1"
    with closing(http.client.HTTPConnection(*server.server_address)) as connection:
        connection.request(method, path.format(server.token), headers={"Host": host})
        response = connection.getresponse()
        assert (response.status, b"private content" in response.read()) == (code, code == 200)
        assert code != 200 or "default-src 'none'" in response.headers["Content-Security-Policy"]


def test_trace_of_a_long_job_is_bounded_and_even_and_ends_with_the_job():
    trace = ProgressTrace()
    status = summarize()
    for step in range(10_000):
        trace.add(replace(status, step=step))
    steps = [point.step for point in trace.points]
    assert (steps[0], steps[-1]) == (0, 9999)
    assert len(steps) <= 600 and 4000 < steps[len(steps) // 2] < 6000
    trace.add(replace(status, job_id="next", loss=float("nan")))
    trace.add(replace(status, job_id="next", loss=float("inf"), step=1401))
    assert render_pool_page(pool(status), trace).count("<figure>") == 1


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.skipif(BROWSER is None, reason="chromium is not installed")
@pytest.mark.parametrize(
    ("scene", "texts", "num_lines"),
    [
        slow("idle", ["no job is training", "seen 2 min ago", "sft.py"], 0),
        slow("running", ["step 1400/3000", "55%", "laptop failed after step 1400"], 3),
        ("failed", ["No module named 'trl'", "&lt;img src=x"], 3),
    ],
)
def test_browser_updates_the_page_and_shows_names_as_text(server, tmp_path, monkeypatch, scene, texts, num_lines):
    contents = iter(["first content"])
    later = content_of(scene)
    monkeypatch.setattr(PoolPageServer, "content", property(lambda _: next(contents, later)), raising=False)
    flags = [f"--user-data-dir={tmp_path / 'profile'}", "--no-proxy-server", "--window-size=1100,1150"]
    flags += ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", f"--screenshot={tmp_path / 'page.png'}"]
    done = subprocess.run(
        [BROWSER, *FLAGS, *flags, "--dump-dom", server.url], capture_output=True, text=True, timeout=90
    )
    assert "CONSOLE" not in done.stderr
    assert all(text in done.stdout for text in texts) and "first content" not in done.stdout
    assert [done.stdout.count(tag) for tag in ("<polyline", "<script", "<img")] == [num_lines, 1, 0]


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(300)
def test_command_follows_a_job_and_outlives_the_server(job_server, tmp_path):
    steps = iter(range(10**6))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def shows(text):
        with opener.open(url) as response:
            return text in response.read().decode()

    with Machines(tmp_path) as machines, closing(Client(job_server.invite, PC.id, "main")) as node:
        command = machines.start("desktop", "status", job_server.invite_path, "--web").wait_for("Ctrl-C")
        url = re.search(r"http://\S+", command.output)[0]
        assert shows("no job is training")
        node.set_heartbeat(lambda: encode_heartbeat(PC.name, RECORD.replace(step=next(steps))))
        wait_until(lambda: shows("<polyline"))
        job_server.stop()
        wait_until(lambda: shows("Reconnecting"))
