import pytest

from geartrain.common.result import as_text
from geartrain.common.table_format import build_table


@pytest.mark.parametrize("num_labels", [1, 5])
def test_wide_table_is_split_without_losing_values(num_labels):
    labels = {f"label {index}": ["[bold]name:option=1,another_option=2"] for index in range(num_labels)}
    values = {f"column {index}": [f"<{index}>"] for index in range(20)}
    text = as_text([build_table(labels, values)])
    assert max(map(len, text.splitlines())) <= 80
    assert all(text.count(cell) == 1 for (cell,) in values.values())
    assert all(line.startswith(("[bold]name", "1 ")) for line in text.splitlines() if "<" in line)
