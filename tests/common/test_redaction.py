"""What counts as a secret in text, arguments and files. Fake ones are assembled, so that no scanner finds them."""

import io
import json
import random
import string

import pytest

from geartrain.common import secret_patterns
from geartrain.common.redaction import redact_arguments, redact_secrets
from geartrain.common.secret_patterns import search_file


def made_up(length, alphabet=string.ascii_letters + string.digits):
    return "".join(random.Random(length).choices(alphabet, k=length))


HEX = made_up(40, "0123456789abcdef")
TOKEN = "hf_" + made_up(34)
SECRETS = [
    ("login('{}')", TOKEN),
    ("first line\n{}", TOKEN),
    ("git clone https://{}@example.org/a.git", "ghp_" + made_up(36)),
    ("{}", "sk-" + "proj-" + made_up(60)),
    ("{}", "AKIA" + made_up(16, "BCDEFG234567")),
    ("aws_secret_access_key = {}", made_up(40)),
    ('os.environ["WANDB_API_KEY"] = "{}"', HEX),
    ('wandb.login(key="{}")', HEX),
    ("!wandb login {}", HEX),
    ('{{"apiKey": "{}"}}', made_up(32)),
    ("Authorization: Bearer {}", made_up(48)),
    ("postgres://me:{}@db/rows", "made4up99"),
    ("-----BEGIN RSA PRIVATE" + " KEY-----\n{}\n-----END", made_up(64)),
]
HARMLESS = [
    "the secret garden, whose password is a long forgotten word",
    f'{{"token": "{HEX}", "sample_token": "{HEX}", "key": "{HEX}"}}',
    f"rlhf_{HEX} task-{HEX} AKIALLGGSTVKDEQRNMPW",
    'api_key = os.environ["OPENAI_API_KEY"]; api_key="your-api-key-goes-here"',
    "password = read_password_from_v2_store(); postgres://user:password@localhost http://host:8080/a@b",
]


@pytest.mark.parametrize(("context", "secret"), SECRETS, ids=range(len(SECRETS)))
def test_secret_is_removed_from_text_and_found_in_files(context, secret):
    text = f"é before {context.format(secret)} ; after"
    redacted = redact_secrets(text)
    assert secret not in redacted and redacted.startswith("é before") and redacted.endswith("after")
    notebook = json.dumps({"outputs": "A" * 3_000_000, "source": text.splitlines(keepends=True)}, indent=1)
    for data in (text.encode(), text.encode("utf-16"), json.dumps(text).encode(), notebook.encode()):
        assert search_file(io.BytesIO(data)) is not None


@pytest.mark.parametrize("text", HARMLESS, ids=range(len(HARMLESS)))
def test_ordinary_text_is_no_secret(text):
    assert search_file(io.BytesIO(text.encode())) is None


def test_secret_is_found_across_the_end_of_a_block(monkeypatch):
    monkeypatch.setattr(secret_patterns, "_BINARY_BYTES", 50)
    monkeypatch.setattr(secret_patterns, "_BLOCK_BYTES", 20)
    assert all(search_file(io.BytesIO(f"{' ' * offset}{TOKEN}".encode())) for offset in range(100))


def test_logged_settings_and_known_values_are_removed():
    text = "Namespace(db_password='horse', eos_token='</s>', lr=1) --hub_token abc, and battery staple"
    expected = "Namespace(db_password='[redacted]', eos_token='</s>', lr=1) --hub_token [redacted], and [redacted]"
    assert redact_secrets(text, ["battery staple", "1"]) == expected


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (["--login", TOKEN], ["--login", "[redacted]"]),
        (["--token", HEX, f"--key={HEX}"], ["--token", "[redacted]", "--key=[redacted]"]),
        (["--db-password", "a b", "--password=a,b"], ["--db-password", "[redacted]", "--password=[redacted]"]),
        (["lm:api_key=abc,seq_len=8", "db.password=x"], ["lm:api_key=[redacted],seq_len=8", "db.password=[redacted]"]),
        (["-c", "python a.py --hf_token abc -v"], ["-c", "python a.py --hf_token [redacted] -v"]),
        (["s3://me:horse@host/a", "-k", "battery staple"], ["s3://me:[redacted]@host/a", "-k", "[redacted]"]),
    ],
)
def test_secret_arguments_are_replaced(given, expected, monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", "battery staple")
    assert redact_arguments(given) == expected


def test_other_arguments_stay_exactly_as_they_are():
    arguments = ["--eos_token", "<|end_of_text|>", "--use_auth_token", "True", "--hf_token", "--revision", HEX, ""]
    arguments += ["--cache_key", HEX, "--max_token=4096", "--api_key", __file__, "caf\udce9 é", "--token", TOKEN]
    arguments += [f"--hub_token={TOKEN}"]
    assert redact_arguments(arguments, kept=[TOKEN]) == arguments
