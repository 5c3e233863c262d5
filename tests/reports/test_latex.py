import pytest

from geartrain.common.table_format import build_table
from geartrain.reports.latex import escape_latex, latex_table


@pytest.mark.parametrize(
    ("text", "latex"),
    [
        ("top_k 5% & #1 $2", r"top\_k 5\% \& \#1 \$2"),
        (r"\input{a}", r"\textbackslash{}input\{a\}"),
        ("<0.001", r"\textless{}0.001"),
        ("-1.2 +/- 0.1 us", r"$-$1.2 $\pm$ 0.1 \textmu{}s"),
        ("[a]--bus\n\nb", "{[}a]-{}-bus b"),
    ],
)
def test_special_characters_print_as_themselves(text, latex):
    assert escape_latex(text) == latex


def test_table_has_a_row_for_each_and_its_title_cannot_leave_the_comment():
    table = build_table({"strategy": ["top_k", "ddp"]}, {"wait": ["5%", "-"]}, "a\n\\b")
    table.rows[0].style = "bold"
    assert latex_table(table).splitlines() == [
        "% a",
        r"% \b",
        r"\begin{tabular}{lr}",
        r"\toprule",
        r"strategy & wait \\",
        r"\midrule",
        r"\textbf{top\_k} & \textbf{5\%} \\",
        r"ddp & -- \\",
        r"\bottomrule",
        r"\end{tabular}",
    ]
