"""Tests that control characters from files are escaped in terminal output."""

from rich.table import Table

from geartrain.cli.output import print_error, print_notes, stdout_console


def test_control_characters_are_escaped(capsys):
    table = Table()
    table.add_column("run \x1b[2J")
    table.add_row("b\x9b31m")
    stdout_console().print(table)
    print_notes("a\x1b]0;title\x07\nand\tmore")
    print_error(ValueError("\x08\x08\x08fine"))
    out, err = capsys.readouterr()
    assert "\\x1b[2J" in out and "b\\x9b31m" in out
    assert err == "a\\x1b]0;title\\x07\nand     more\nValueError: \\x08\\x08\\x08fine\n"
