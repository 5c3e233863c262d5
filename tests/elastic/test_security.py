"""Only the invite gives access to an elastic job, and geartrain does not reveal it."""

import asyncio
import base64
import json
import os
import pickle
import socket
import ssl
import subprocess
import sys
import textwrap
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.cli.main import main
from geartrain.common.errors import ConfigurationError
from geartrain.common.redaction import redact_invites
from geartrain.elastic import server as server_module
from geartrain.elastic.client import Client
from geartrain.elastic.credentials import create_credentials
from geartrain.elastic.invite import SERVER_NAME, InviteRejectedError, connect, split_address
from geartrain.elastic.state_transfer import receive_state
from geartrain.trainer.run.config import TrainConfig
from tests.elastic.test_client import heard, join, start_transfer, wait_until
from tests.job_server import start_server

CREDENTIALS = create_credentials()
INVITE = gt.Invite("127.0.0.1:1", CREDENTIALS.certificate, "user", CREDENTIALS.token)
LINE = INVITE.encode()
MISTYPED = {
    "without its prefix": LINE.partition(":")[2],
    "without its first letter": LINE[1:],
    "without its end": LINE[:-9],
    "only its end": LINE[-199:],
    "with a gap": LINE[:40] + LINE[41:],
    "in quotes": f"'{LINE}'",
    "wrapped": "\n".join(textwrap.wrap(LINE[3:], 79)),
}


def reveals_token(content, invite=INVITE):
    """Return whether text or bytes contain 18 consecutive characters of the token, plainly or in Base64."""
    if isinstance(content, str):
        content = content.encode()
    token = invite.token.encode()
    pieces = [token[start : start + 18] for start in range(len(token) - 17)]
    return any(piece in content or base64.urlsafe_b64encode(piece) in content for piece in pieces)


def read_until_closed(connection):
    received = b""
    with suppress(ConnectionError, ssl.SSLError):
        while data := connection.recv(4096):
            received += data
    return received


def talk_to_server(invite, request, *, use_tls=True):
    """Send bytes as a client that is not ours, and return the reply. The server must then close the connection."""
    with socket.create_connection(split_address(invite.address), timeout=60) as plain:
        greeting = plain.recv(4096)
        assert not reveals_token(greeting, invite)
        connection = plain
        if use_tls:
            connection = ssl.create_default_context(cadata=invite.ca).wrap_socket(plain, server_hostname=SERVER_NAME)
        with connection:
            connection.sendall(request)
            return read_until_closed(connection)


def login(user=None, password=None):
    credentials = {"user": user, "pass": password}
    return f"CONNECT {json.dumps(credentials)}\r\n".encode()


@pytest.mark.extended
def test_nothing_is_readable_or_writable_without_the_invite(job_server):
    invite = job_server.invite
    attack = b"SUB > 1\r\nPUB weights 5\r\nzeros\r\nPING\r\nEND\r\n"

    async def count_accepted(request, use_tls):
        node = await connect(invite, name="node")
        try:
            subscription = await node.subscribe("weights")
            await node.publish("weights", b"first")
            await subscription.next_msg(60)
            reply = talk_to_server(invite, request, use_tls=use_tls)
            await node.publish("weights", b"last")
            written = (await subscription.next_msg(60)).data.count(b"zeros")
            return reply.count(b"zeros"), written
        finally:
            await node.abort()

    for greeting in (b"", login(), login(invite.user, ""), login(invite.user, invite.token[:-1]), login("$SYS")):
        assert asyncio.run(count_accepted(greeting + attack, use_tls=True)) == (0, 0)
    invited = login(invite.user, invite.token) + attack
    assert asyncio.run(count_accepted(invited, use_tls=False)) == (0, 0)
    assert asyncio.run(count_accepted(invited, use_tls=True)) == (1, 1)
    assert not reveals_token(job_server.log_path.read_bytes(), invite)


GUEST = """users: [
    {{ user: "{user}", password: "{token}" }}
    {{ user: guest, password: guest,
       permissions: {{ publish: ["geartrain.guest.node.>", "geartrain.guest.chunks.>"] }} }}
]"""


@pytest.mark.extended
def test_permissions_can_keep_a_user_from_speaking_as_the_main_node(tmp_path, monkeypatch):
    config = server_module._CONFIG.replace('user: "{user}", password: "{token}"', GUEST)
    monkeypatch.setattr(server_module, "_CONFIG", config)
    with start_server(tmp_path) as server, ExitStack() as stack:
        guest = replace(server.invite, user="guest", token="guest")
        (main,) = join(stack, server.invite, "a")
        (node,) = join(stack, guest, "b", role="node")
        impostor = stack.enter_context(closing(Client(guest, "c", "main")))
        for client in (impostor, main, node):
            client.set_heartbeat(lambda: b"alive")
        assert start_transfer(main, node, 100_000)()
        wait_until(lambda: heard(main, "node") and heard(node) and b"Publish Violation" in server.log_path.read_bytes())
        assert set(heard(node)) == {"a"}


@pytest.mark.extended
def test_server_rejects_oversized_messages(job_server):
    request = login(job_server.invite.user, job_server.invite.token) + b"PUB weights 2000000\r\n"
    assert b"Maximum Payload" in talk_to_server(job_server.invite, request)


@pytest.mark.extended
@pytest.mark.parametrize("offers_tls", [True, False])
def test_impostor_does_not_get_the_token(tmp_path, monkeypatch, offers_tls):
    impostor = create_credentials()
    (tmp_path / "impostor.pem").write_text(impostor.certificate + impostor.private_key)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "impostor.pem"))  # even one that the system trusts
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "impostor.pem")

    def pose_as_server():
        connection, _ = listener.accept()
        with connection, suppress(ssl.SSLError, ConnectionError):
            connection.sendall(f"INFO {json.dumps({'auth_required': True, 'tls_required': offers_tls})}\r\n".encode())
            if not offers_tls:
                return read_until_closed(connection)
            with context.wrap_socket(connection, server_side=True) as encrypted:
                return read_until_closed(encrypted)
        return b""

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        received = pool.submit(pose_as_server)
        invite = replace(INVITE, address=f"127.0.0.1:{listener.getsockname()[1]}")
        with pytest.raises(InviteRejectedError):
            asyncio.run(connect(invite, name="node"))
        assert received.result() == b""


@pytest.mark.extended
def test_pickled_state_is_not_loaded(job_server, tmp_path):
    class Payload:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "created"),)

    with ExitStack() as stack:
        sender, receiver = join(stack, job_server.invite)
        sender.channel("state", ["a", "b"]).send(1, 0, pickle.dumps(Payload()))
        with pytest.raises(RuntimeError, match="invalid state"):
            receive_state(receiver.channel("state", ["a", "b"]), 0, [])
    assert not (tmp_path / "created").exists()


@pytest.mark.parametrize("text", MISTYPED.values(), ids=MISTYPED)
def test_mistyped_invite_is_not_quoted(text):
    assert reveals_token(text)
    with pytest.raises(ConfigurationError) as raised:
        gt.Invite.load(text)
    assert not reveals_token("".join(traceback.format_exception(raised.value)) + repr(raised.value))


@pytest.mark.parametrize(
    "command",
    ["{}", "status x {}", "train --task {}", "train --config {}", "train --steps {}", "serve --out x --address {}"],
)
def test_invite_in_the_wrong_place_is_not_quoted(command, capsys, workdir):
    with pytest.raises(SystemExit) as raised:
        main(command.format(LINE).split())
    assert raised.value.code == 2
    assert not reveals_token("".join(capsys.readouterr()))


def test_reprs_omit_the_invite():
    assert not reveals_token(repr([INVITE, CREDENTIALS, TrainConfig("digits", join=LINE)]))


def test_names_and_checksums_are_not_redacted():
    text = (
        "Qwen3OmniMoeThinkerForConditionalGeneration runs/llama3-8b_lora_rank16_2026-01-01/invite "
        "TORCH_NCCL_ASYNC_ERROR_HANDLING e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
    )
    assert redact_invites(text) == text


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(400)
def test_run_does_not_reveal_its_invite(job_server, workdir):
    pytest.importorskip("wandb")
    command = [sys.executable, "-m", "geartrain", "train", "--task", "digits", "--steps", "4", "--out", "run"]
    command += ["--join", job_server.invite.encode(), "--main", "--log-to", "wandb:test", "--verbose", "--json"]
    environment = {**os.environ, "WANDB_MODE": "offline", "WANDB_DIR": str(workdir), "WANDB_CACHE_DIR": str(workdir)}
    environment["GEARTRAIN_JOIN"] = job_server.invite.encode()
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    gt.write_report(["run"], "page.html")
    status = gt.status(job_server.invite_path)

    files = [path for path in workdir.rglob("*") if path.is_file()]
    assert {"run.toml", "run.json", "page.html"} <= {path.name for path in files}
    assert {".wandb", ".distcp"} <= {path.suffix for path in files}
    assert [path for path in [*files, job_server.log_path] if reveals_token(path.read_bytes(), job_server.invite)] == []
    assert not reveals_token(done.stdout + done.stderr + json.dumps(status.as_json()), job_server.invite)
