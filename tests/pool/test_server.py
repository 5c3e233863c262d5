"""`geartrain serve`: its address, its folder and its process."""

import asyncio
import hashlib
import io
import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import psutil
import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, RunError
from geartrain.network.connection import connect
from geartrain.network.invite import split_address
from geartrain.pool import nats_program
from geartrain.pool.addresses import listening_interface
from tests.job_server import require_nats_server, start_server

WITHOUT_TORCH = "import sys; sys.modules['torch'] = None; from geartrain.cli.main import main; main()"


async def relays(invite):
    connection = await connect(invite, name="test")
    try:
        subscription = await connection.subscribe("geartrain.owner.test")
        await connection.publish("geartrain.owner.test", b"value")
        return (await subscription.next_msg(60)).data == b"value"
    finally:
        await connection.abort()


@pytest.fixture
def install_program(tmp_path, monkeypatch):
    """Hide the real `nats-server`, and return a function that installs a shell script in a system folder instead."""
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(sys, "executable", "/nowhere/python")
    monkeypatch.setattr(nats_program, "_SYSTEM_FOLDERS", (str(tmp_path),))

    def install(script):
        (tmp_path / "nats-server").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "nats-server").chmod(0o755)

    return install


@pytest.fixture
def release(install_program, monkeypatch):
    """A web server with a release whose checksum is pinned. Yields the paths that it was asked for."""
    program = b"#!/bin/sh\necho nats-server: v2.14.5\n"
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for system in nats_program._SHA256:
            entry = tarfile.TarInfo(f"nats-server-v{nats_program._VERSION}-{system}/nats-server")
            entry.size = len(program)
            tar.addfile(entry, io.BytesIO(program))
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append(self.path)
            self.send_response(404 if "missing" in self.path else 200)
            self.end_headers()
            self.wfile.write(archive.getvalue())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(nats_program, "_RELEASE_URL", f"http://127.0.0.1:{server.server_port}")
        checksum = hashlib.sha256(archive.getvalue()).hexdigest()
        monkeypatch.setattr(nats_program, "_SHA256", dict.fromkeys(nats_program._SHA256, checksum))
        yield requests
        server.shutdown()


def test_release_is_downloaded_once_and_replaces_an_old_program(release, install_program):
    install_program("echo nats-server: v2.7.4")
    with pytest.raises(ConfigurationError, match=r"2\.7.*2\.9"):
        nats_program.find_nats_server()
    program = nats_program.install_nats_server()
    assert b"2.14.5" in subprocess.check_output([program, "-v"])
    assert nats_program.install_nats_server() == program
    assert len(release) == 1


def test_installed_program_is_not_downloaded(release, install_program, tmp_path):
    install_program("echo nats-server: v2.9.10")
    assert nats_program.install_nats_server() == str(tmp_path / "nats-server")
    assert release == []


def test_release_with_another_checksum_is_deleted(release, monkeypatch, tmp_path):
    monkeypatch.setattr(nats_program, "_SHA256", dict.fromkeys(nats_program._SHA256, "0" * 64))
    with pytest.raises(ConfigurationError, match="checksum"):
        nats_program.install_nats_server()
    assert [path for path in (tmp_path / "cache").rglob("*") if path.is_file()] == []


def test_failed_download_says_how_to_install_the_program(release, monkeypatch, tmp_path):
    monkeypatch.setattr(nats_program, "_RELEASE_URL", f"{nats_program._RELEASE_URL}/missing")
    with pytest.raises(ConfigurationError, match="apt install nats-server"):
        gt.serve("127.0.0.1:0", tmp_path / "job")
    assert not (tmp_path / "job" / "invite").exists()


def test_failed_start_shows_the_reason_and_writes_no_invite(install_program, tmp_path):
    install_program("echo v2.10.0 has no disk; exit 1")
    with pytest.raises(RunError, match="has no disk"):
        gt.serve("127.0.0.1:0", tmp_path / "job")
    assert not (tmp_path / "job" / "invite").exists()


@pytest.mark.parametrize("address", ["", ":4222", "vm:70000", "0.0.0.0:4222", "[::]:4222", 'a"b:1', "me:hush@vm:1"])
def test_invalid_address_is_refused(install_program, tmp_path, address):
    install_program("exit 1")
    with pytest.raises(ConfigurationError) as raised:
        gt.serve(address, tmp_path / "job")
    assert "hush" not in str(raised.value)
    assert not (tmp_path / "job").exists()


@pytest.mark.parametrize(
    ("host", "interface"),
    [("localhost", "127.0.0.1"), ("127.0.0.1", "127.0.0.1"), ("203.0.113.7", "0.0.0.0"), ("vm.example.org", "0.0.0.0")],
)
def test_listening_interface(host, interface):
    assert listening_interface(host) == interface


def test_used_port_is_refused(install_program, tmp_path):
    install_program("exit 1")
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(ConfigurationError, match=f"port {port}"):
            gt.serve(f"127.0.0.1:{port}", tmp_path / "job")


def test_invite_of_another_server_is_not_overwritten(install_program, tmp_path):
    install_program("exit 1")
    (tmp_path / "invite").write_text("mine")
    with pytest.raises(ConfigurationError, match="joined a pool"):
        gt.serve("127.0.0.1:0", tmp_path)
    assert (tmp_path / "invite").read_text() == "mine"


@pytest.mark.extended
def test_server_opens_one_port_and_its_files_are_private(job_server):
    sockets = psutil.Process(job_server.pid).net_connections()
    assert [tuple(item.laddr) for item in sockets] == [split_address(job_server.invite.address)]
    for path in (job_server.invite_path, job_server.log_path.parent):
        assert path.stat().st_mode & 0o077 == 0


@pytest.mark.extended
def test_folder_is_served_only_once(job_server):
    with pytest.raises(ConfigurationError, match=str(job_server.pid)):
        start_server(job_server.invite_path.parent)
    assert asyncio.run(relays(job_server.invite))


@pytest.mark.extended
def test_server_for_this_machine_alone_opens_its_port_with_the_first_invite(tmp_path):
    require_nats_server()
    server = gt.JobServer(tmp_path)

    def interfaces():
        return {item.laddr.ip for item in psutil.Process(server.pid).net_connections() if item.status == "LISTEN"}

    try:
        assert server.start_in_background("vm.example.org:0", is_public=False)
        assert interfaces() == {"127.0.0.1"}
        invite = server.machine_invite()
        assert server.start_in_background(is_public=True)
        assert interfaces() <= {"0.0.0.0", "::"}
        assert not server.start_in_background(is_public=False)
        assert asyncio.run(relays(invite))
        assert server.add_invite("laptop").address == invite.address.replace("127.0.0.1", "vm.example.org")
    finally:
        assert server.stop_any()
    assert not server.is_running


@pytest.mark.extended
def test_crash_is_reported_and_a_restart_keeps_the_invite(job_server):
    invite = job_server.invite
    assert asyncio.run(relays(invite))
    os.kill(job_server.pid, signal.SIGKILL)
    with pytest.raises(RunError, match="signal 9"):
        job_server.wait()
    with start_server(job_server.invite_path.parent) as restarted:
        assert gt.Invite.load(restarted.invite_path) == invite
        assert asyncio.run(relays(invite))


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize(("signum", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_commands_need_no_torch_and_leave_no_process(workdir, monkeypatch, signum, code):
    monkeypatch.setenv("GEARTRAIN_POOL", str(workdir))
    require_nats_server()
    program = [sys.executable, "-c", WITHOUT_TORCH]
    command = [*program, "serve", "--address", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline().startswith(b"Serving")
            children = psutil.Process(process.pid).children(recursive=True)
            if signum == signal.SIGTERM:
                printed = subprocess.check_output([*program, "status", "--json"])
                assert json.loads(printed)["state"] == "not started"
        finally:
            process.send_signal(signum)
        assert process.wait() == code
    assert children
    for child in children:
        with suppress(psutil.NoSuchProcess):
            while child.status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.02)
