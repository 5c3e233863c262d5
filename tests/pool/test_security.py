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
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.cli.main import main
from geartrain.common.errors import ConfigurationError
from geartrain.common.invite_redaction import redact_invites
from geartrain.elastic.state_transfer import PackedState, receive_state
from geartrain.network.channel import owned_address, wire_id
from geartrain.network.chunks import ChunkHeader, FrameKind
from geartrain.network.connection import InviteRejectedError, InviteRevokedError, connect, subject
from geartrain.network.invite import split_address
from geartrain.pool.users import create_credentials
from geartrain.trainer.run.config import TrainConfig
from tests.network.test_client import heard, join, on_raw_connection, wait_until

CREDENTIALS = create_credentials()
INVITE = gt.Invite("127.0.0.1:1", CREDENTIALS.fingerprint, "user", CREDENTIALS.users["owner"].token)
LINE = INVITE.encode()
MISTYPED = {
    "without its prefix": LINE.partition("-")[2],
    "without its first letter": LINE[1:],
    "without its end": LINE[:-9],
    "only its end": LINE[-90:],
    "with a gap": LINE[:12] + LINE[13:],
    "wrapped": "\n".join(textwrap.wrap(LINE[3:], 79, break_on_hyphens=False)),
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
            context = ssl.create_default_context()
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection = context.wrap_socket(plain)
        with connection:
            connection.sendall(request)
            return read_until_closed(connection)


def login(user=None, password=None):
    credentials = {"user": user, "pass": password}
    return f"CONNECT {json.dumps(credentials)}\r\n".encode()


@pytest.mark.extended
def test_nothing_is_readable_or_writable_without_the_invite(job_server):
    invite = job_server.invite
    attack = b"SUB geartrain.> 1\r\nPUB geartrain.owner.weights 5\r\nzeros\r\nPING\r\nEND\r\n"

    async def count_accepted(request, use_tls):
        node = await connect(invite, name="node")
        try:
            subscription = await node.subscribe("geartrain.owner.weights")
            await node.publish("geartrain.owner.weights", b"first")
            await subscription.next_msg(60)
            reply = talk_to_server(invite, request, use_tls=use_tls)
            await node.publish("geartrain.owner.weights", b"last")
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


def delivered(server, invite, subjects):
    """Return the subjects on which a client that ignores all rules can reach others."""

    async def publish():
        listener = await connect(server.invite, name="listener")
        try:
            subscription = await listener.subscribe("geartrain.>")
            await listener.publish("geartrain.owner.ready", b"")
            await subscription.next_msg(60)
            messages = "".join(f"PUB {name} 0\r\n\r\n" for name in subjects)
            talk_to_server(invite, login(invite.user, invite.token) + f"{messages}END\r\n".encode())
            await listener.publish("geartrain.owner.end", b"")
            heard = []
            while (message := await subscription.next_msg(60)).subject != "geartrain.owner.end":
                heard.append(message.subject)
            return heard
        finally:
            await listener.abort()

    return asyncio.run(publish())


@pytest.mark.extended
def test_default_invite_cannot_launch_or_speak_for_others(job_server):
    guest = job_server.add_invite("guest")
    helping = [subject("guest", *tokens) for tokens in [("node", "a"), ("chunks", "a", 0), ("machine", "guest")]]
    launching = [subject("guest", *tokens) for tokens in [("job",), ("file", "b"), ("main", "a"), ("main", "a", 0)]]
    posing = [name.replace("guest", "owner", 1) for name in helping + launching]
    assert delivered(job_server, guest, [*helping, *launching, *posing, subject("guest", "machine", "b")]) == helping
    with pytest.raises(ConfigurationError, match="--launch"):
        gt.train("digits", steps=1, join=guest.encode(), main=True)

    launcher = job_server.add_invite("guest", can_launch=True)
    assert delivered(job_server, launcher, [*launching, *posing]) == launching


@pytest.mark.extended
def test_default_invite_cannot_pose_as_the_main_node(job_server):
    guest = job_server.add_invite("guest")
    with ExitStack() as stack:
        (node,) = join(stack, guest, "b", role="node")
        (impostor,) = join(stack, guest, ["main1"])
        impostor.set_heartbeat(lambda: b"forged")
        state = node.channel("state", ["main1", "b"]).receive(0, 0, 100)
        impostor.channel("state", ["main1", "b"]).send(1, 0, b"forged")
        wait_until(lambda: job_server.log_path.read_bytes().count(b"Publish Violation") > 1)
        header = ChunkHeader(FrameKind.DATA, 0, wire_id("main1"), wire_id("state"), size=6)
        name = subject("guest", "chunks", wire_id("b").hex(), 0)
        on_raw_connection(guest, lambda connection: connection.publish(name, header.pack(b"forged")))

        (main,) = join(stack, job_server.invite, ["main1"])
        main.set_heartbeat(lambda: b"real")
        main.channel("state", ["main1", "b"]).send(1, 0, b"real")
        assert bytes(state.result(60)) == b"real"
        impostor.close()
        assert wait_until(lambda: heard(node)) == {"main1": b"real"}


@pytest.mark.extended
def test_invite_cannot_pose_as_another_node(job_server):
    address = owned_address("a", "laptop")
    laptop, guest = job_server.add_invite("laptop"), job_server.add_invite("guest")
    with ExitStack() as stack:
        (main,) = join(stack, job_server.invite, ["main1"])
        (impostor,) = join(stack, guest, [address], role="node")
        (honest,) = join(stack, guest, ["guest1"], role="node")
        update = main.channel("round", ["main1", address]).receive(1, 0, 100)
        impostor.set_heartbeat(lambda: b"forged")
        forged = impostor.channel("round", ["main1", address]).send(0, 0, b"forged")
        honest.channel("round", ["main1", "guest1"]).abort("not a member")
        with pytest.raises(TimeoutError):
            forged.result(1.5)
        assert heard(main, "node") == {}
        impostor.close()

        (node,) = join(stack, laptop, [address], role="node")
        node.set_heartbeat(lambda: b"real")
        node.channel("round", ["main1", address]).send(0, 0, b"real")
        assert bytes(update.result(60)) == b"real"
        assert wait_until(lambda: heard(main, "node")) == {address: b"real"}


@pytest.mark.extended
def test_revoked_invite_is_disconnected_and_no_other(job_server):
    revoked = job_server.add_invite("revoked", can_launch=True)
    other = job_server.add_invite("other")

    async def revoke():
        first = await connect(revoked, name="revoked")
        second = await connect(other, name="other")  # it would not reconnect
        try:
            job_server.revoke("revoked")
            while first.is_connected:
                await asyncio.sleep(0.01)
            await second.flush()
        finally:
            await first.abort()
            await second.abort()

    asyncio.run(revoke())
    assert delivered(job_server, revoked, [subject("revoked", "job")]) == []
    job_server.add_invite("revoked")  # the name gets a new secret
    with pytest.raises(InviteRevokedError):
        asyncio.run(connect(revoked, name="revoked"))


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
            receive_state(receiver.channel("state", ["a", "b"]), 0, PackedState(b"", {}))
    assert not (tmp_path / "created").exists()


@pytest.mark.parametrize("text", MISTYPED.values(), ids=MISTYPED)
def test_mistyped_invite_is_not_quoted(text):
    assert reveals_token(text)
    with pytest.raises(ConfigurationError) as raised:
        gt.Invite.load(text)
    assert not reveals_token("".join(traceback.format_exception(raised.value)) + repr(raised.value))


@pytest.mark.parametrize(
    "command",
    [
        "{}",
        "status x {}",
        "train --task {}",
        "train --config {}",
        "train --steps {}",
        "serve --address {}",
        "invite {}",
        "run {}",
    ],
)
def test_invite_in_the_wrong_place_is_not_quoted(command, capsys, workdir):
    with pytest.raises(SystemExit) as raised:
        main(command.format(LINE).split())
    assert raised.value.code == 2
    assert not reveals_token("".join(capsys.readouterr()))


def test_printed_command_is_an_invite(tmp_path):
    invite = replace(INVITE, address="[::1]:4333", can_launch=False)
    (tmp_path / "invite").write_text(textwrap.fill(f"geartrain join {invite.encode()}", 40))
    assert gt.Invite.load(tmp_path / "invite") == invite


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
