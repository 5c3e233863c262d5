"""An invite survives the ways in which people pass it on."""

import random
import textwrap
from dataclasses import replace

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.common.invite_redaction import redact_invites
from geartrain.network.invite import Invite

INVITE = Invite("10.8.0.2:4333", "f-_9" * 6, "laptop", "t" * 24, False, other_hosts=("[fd00::2]", "desktop"))
SURROUNDINGS = {
    "all output": "Run this on laptop:\n\ngeartrain join {}\n\nKeep it secret: it lets anyone read your jobs' code.",
    "prompt": "me@gt1-box:~$ geartrain join '{}' --workers 1",
    "chat": "here you go \N{LEFT DOUBLE QUOTATION MARK}{}\N{RIGHT DOUBLE QUOTATION MARK}, thanks!",
    "markdown": "```bash\ngeartrain join {}\n```",
    "colors": "\x1b[1m{}\x1b[0m",
    "twice": "{0}\nYou wrote:\n> {0}",
}


@pytest.mark.parametrize("template", SURROUNDINGS.values(), ids=SURROUNDINGS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_invite_is_found_in_any_text(tmp_path, template, encoding):
    text = template.format(INVITE.encode())
    (tmp_path / "invite").write_text(text, encoding=encoding)
    assert Invite.load(text) == Invite.load(tmp_path / "invite") == INVITE


def test_wrapped_invite_is_read_and_a_shortened_one_never_is():
    generator = random.Random(0)
    for _ in range(300):
        invite = replace(INVITE, user="u" * generator.randint(1, 9), other_hosts=("a",) * generator.randint(0, 3))
        line = invite.encode()
        parts = textwrap.wrap(line, generator.randint(3, 80))
        assert Invite.parse("Hello\n" + "\r\n> ".join(parts) + "\nBye for now") == invite
        with pytest.raises(ConfigurationError, match="incomplete"):
            Invite.parse(line[: -generator.randint(1, len(line))])


def test_two_invites_are_refused():
    with pytest.raises(ConfigurationError, match="2 invites"):
        Invite.parse(f"{INVITE.encode()} or {replace(INVITE, user='attic').encode()}")


def test_every_host_has_the_port_and_is_redacted():
    assert INVITE.addresses == ("10.8.0.2:4333", "[fd00::2]:4333", "desktop:4333")
    assert redact_invites(INVITE.encode()) == "[redacted]"
