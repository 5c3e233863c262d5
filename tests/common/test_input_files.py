"""Tests that every file reading problem raises the caller's error class and names the file."""

import codecs
import os

import pytest

from geartrain.common.errors import ClusterError, ConfigurationError
from geartrain.common.input_files import read_json, read_text, read_toml, record_input_file, track_input_files


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\xff\xfe", r"not UTF-8 text: .* at byte 0"),
        (b"a = ", "is not valid TOML"),
        (b"a = " + b"[" * 5000, "nested too deeply|is not valid TOML"),
        (b"#" * (2**22 + 1), "4,194,304"),
    ],
)
def test_invalid_toml_raises(content, message, tmp_path):
    (tmp_path / "a.toml").write_bytes(content)
    with pytest.raises(ClusterError, match=message) as caught:
        read_toml(tmp_path / "a.toml", "cluster file", ClusterError)
    assert "a.toml" in str(caught.value)


@pytest.mark.parametrize("text", ["{", "[" * 100_000, '{"a": NaN}', '{"a": 1e999}', '{"a": Infinity}', "9" * 6000])
def test_invalid_json_or_number_raises(text, tmp_path):
    (tmp_path / "a.json").write_text(text)
    with pytest.raises(ConfigurationError, match=r"a\.json.*table of times"):
        read_json(tmp_path / "a.json", "table of times", ConfigurationError)


def test_unreadable_path_raises(tmp_path):
    os.mkfifo(tmp_path / "pipe")  # reading it would block
    for path, message in ((tmp_path / "none", "No such file"), (tmp_path, "it is a folder"), ("a\0b", "null byte")):
        with pytest.raises(ConfigurationError, match=f"cluster file .*{message}"):
            read_text(path, "cluster file", ConfigurationError)
    for path in (tmp_path / "pipe", "/dev/zero"):
        with pytest.raises(ConfigurationError, match="regular file"):
            read_text(path, "cluster file", ConfigurationError)


def test_input_files_are_fingerprinted_by_content(tmp_path):
    path = tmp_path / "a.py"
    found = []
    for text in ("one", "two", "one"):
        path.write_text(text)
        with track_input_files() as files:
            record_input_file(path)
        found.append(files[str(path)])
    assert found[0] == found[2] != found[1]
    record_input_file(path)  # not recorded outside the block
    assert len(files) == 1


@pytest.mark.parametrize(("read", "text"), [(read_toml, 'name = "büro"\r\n'), (read_json, '{"name": "büro"}')])
def test_byte_order_mark_is_ignored(read, text, tmp_path):
    (tmp_path / "a").write_bytes(codecs.BOM_UTF8 + text.encode())
    assert read(tmp_path / "a", "cluster file", ClusterError) == {"name": "büro"}


def test_recorded_checksum_is_the_one_that_checkpoints_hold(tmp_path):
    (tmp_path / "a.py").write_text("abc")
    with track_input_files() as files:
        record_input_file(tmp_path / "a.py")
    assert list(files.values()) == ["ba7816bf8f01cfea414140de5dae2223"]  # the first half of FIPS 180's example
