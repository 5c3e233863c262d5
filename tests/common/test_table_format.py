import io
import random

import pytest
from rich.console import Console

from geartrain.common.result import as_text
from geartrain.common.table_format import build_table, print_table


def printed(table, width):
    console = Console(file=io.StringIO(), width=width)
    print_table(console, table)
    return console.file.getvalue()


@pytest.mark.parametrize("seed", range(20))
def test_no_number_is_cut_or_dropped_in_any_terminal(seed):
    rng = random.Random(seed)
    labels = {f"label {index}": ["name:" + "option=1024," * rng.randint(1, 9) + "last=2"] * 3 for index in range(2)}
    values = {
        f"column {index}": [f"{rng.uniform(0, 10 ** rng.randint(1, 20)):,.2f}" for _ in range(3)]
        for index in range(rng.randint(1, 20))
    }
    table = build_table(labels, values)
    text = printed(table, width=20)
    assert text == printed(table, width=200)
    rows = [line.split()[2:] for line in text.splitlines() if line.startswith("name:")]
    assert rows == [list(row) for row in zip(*values.values(), strict=True)]
    assert text.count("option=1024,") == sum(cell.count("option") for cells in labels.values() for cell in cells)


def test_long_strategy_is_wrapped_between_its_options():
    strategy = "parallel:" + ",".join(f"option_{index}=value" for index in range(9))
    text = as_text([build_table({"strategy": [strategy]}, {"step\nms": ["1,420"], "memory": ["5.35 GiB"]})])
    assert text.splitlines() == [
        "                                                                  step",
        "strategy                                                            ms    memory",
        "─" * 80,
        "parallel:option_0=value,option_1=value,option_2=value,           1,420  5.35 GiB",
        "option_3=value,option_4=value,option_5=value,option_6=value,",
        "option_7=value,option_8=value",
    ]


def test_names_are_not_read_as_markup_emoji_or_escape_codes():
    name = "[bold]a[/red] :smile: \x1b[2J"
    text = printed(build_table({name: [name]}, {"x": ["1"]}, title="[red]title[/]"), width=80)
    assert text.startswith("[red]title[/]\n") and text.count(name.replace("\x1b", "\\x1b")) == 2
