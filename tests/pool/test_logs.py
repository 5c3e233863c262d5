"""`geartrain logs`: what leaves a machine, and who can get it."""

import asyncio
from dataclasses import replace

import pytest

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.network.connection import EventLoopThread, PersistentConnection, connect, subject
from geartrain.pool import logs
from geartrain.pool.logs import LogService, fetch_log
from tests.network.test_client import wait_until


@pytest.fixture
def laptop(job_server, tmp_path):
    """The `LogService` of a machine that is online."""
    invite = job_server.add_invite("laptop")
    service = LogService(invite, tmp_path)
    connection = PersistentConnection(invite, "laptop", {service.subject: service.handle_request}, 60)

    async def serve():
        while True:
            await connection.publish(subject("laptop", "machine", "laptop"), b"")
            await service.answer(connection)
            await asyncio.sleep(0.02)

    thread = EventLoopThread("laptop")
    thread.spawn(connection.run())
    thread.spawn(serve())
    yield service
    thread.stop()


@pytest.mark.extended
def test_log_has_no_secrets_or_control_characters(job_server, laptop, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "the-machines-own")
    line = job_server.invite.encode()
    path = tmp_path / "node.log"
    path.write_text(f"sent-\x1b[1mby-the-job\x1b[0m the-machines-own {line}\n 1%\r99%\r\n\x1b]0;title\x1b\\a\x00b\n")
    expected = "[redacted] [redacted] [redacted]\n99%\na\\x00b\n"
    assert asyncio.run(fetch_log(job_server.invite, "laptop")) == ""
    with laptop.serving(path, {"ANY": "sent-by-the-job"}, "job"):
        assert asyncio.run(fetch_log(job_server.invite, "laptop")) == expected
    assert asyncio.run(fetch_log(job_server.invite, "laptop")) == expected


@pytest.mark.extended
def test_long_log_is_cut_between_lines(job_server, laptop, tmp_path):
    path = tmp_path / "node.log"
    path.write_bytes(b"".join(b"line %d %s\n" % (number, b"\xff" * 1000) for number in range(2000)))
    with laptop.serving(path, {}, "job"):
        lines = asyncio.run(fetch_log(job_server.invite, "laptop")).splitlines()
    assert "left out" in lines[0]
    assert lines[1].startswith("line ")
    assert lines[-1].startswith("line 1999")


@pytest.mark.extended
def test_output_before_a_restart_stays_until_the_next_job(job_server, laptop, tmp_path):
    def run(job_id, output):
        (tmp_path / "node.log").write_text(output)
        with laptop.serving(tmp_path / "node.log", {}, job_id):
            while_running = asyncio.run(fetch_log(job_server.invite, "laptop"))
        assert asyncio.run(fetch_log(job_server.invite, "laptop")) == while_running
        assert len(while_running.encode()) <= 2**18
        return while_running

    noise = ("é" * 500 + "\n") * 300
    run("first", f"{noise}MemoryError")
    text = run("first", f"{noise}done")
    assert "MemoryError\n[the process has started again]\n" in text and text.endswith("done")
    assert run("second", "new") == "new"


@pytest.mark.extended
def test_default_invite_can_neither_request_nor_overhear_a_log(job_server, laptop, tmp_path, monkeypatch):
    (tmp_path / "node.log").write_text("private output")
    guest = job_server.add_invite("guest")

    async def overhear():
        connection = await connect(guest, name="guest")
        heard = asyncio.Queue()
        try:
            for name in (">", "geartrain.>", "geartrain-logs.>", "geartrain-logs.*.*"):
                await connection.subscribe(name, cb=heard.put)
            await connection.flush()
            assert await fetch_log(job_server.invite, "laptop") == "private output"
            await connection.flush()
        finally:
            await connection.abort()
        return [heard.get_nowait().data for _ in range(heard.qsize())]

    with laptop.serving(tmp_path / "node.log", {}, "job"):
        heard = asyncio.run(overhear())
        assert heard and b"private output" not in heard
        with pytest.raises(ConfigurationError, match="--launch"):
            asyncio.run(fetch_log(guest, "laptop"))
        monkeypatch.setattr(logs, "_ANSWER_SECONDS", 0.5)
        with pytest.raises(RunError, match="did not send"):  # the server enforces it too
            asyncio.run(fetch_log(replace(guest, can_launch=True), "laptop"))


@pytest.mark.extended
def test_unknown_machine_is_told_from_those_online(job_server, laptop):
    def error(name):
        with pytest.raises(ConfigurationError, match="online: laptop") as raised:
            asyncio.run(fetch_log(job_server.invite, name))
        return str(raised.value)

    job_server.add_invite("attic")
    wait_until(lambda: "no machine is invited as latpop" in error("latpop"))  # once the companion has started
    assert "attic is not running `geartrain join`" in error("attic")
