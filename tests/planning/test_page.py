"""The page of a plan shows what the planner computed."""

import geartrain as gt
from geartrain.common.number_format import format_dollars, format_duration
from geartrain.planning import page
from tests.reports.html_helpers import ParsedHtml


def test_every_gpu_count_is_in_the_chart_and_the_table(monkeypatch):
    drawn = []
    line_chart = page.charts.line_chart

    def record(series, *axes, **options):
        drawn.append((series, options["winners"]))
        return line_chart(series, *axes, **options)

    monkeypatch.setattr(page.charts, "line_chart", record)
    result = gt.plan("gpt2", gpu=["h100", "a100"], batch=8, tokens="1B", framework="transformers")
    others = result.plan_other_counts()
    jobs = [*result.compared, *others]
    cells = [text.strip(" >") for text in ParsedHtml(result.to_html()).texts if text.strip()]

    assert others
    for job in jobs:
        row = cells.index(job.hardware)
        assert cells[row + 1 : row + 3] == [format_duration(job.seconds), format_dollars(job.cost)]
    ((series, winners),) = drawn
    assert winners == [(result.job.seconds / 3600, result.job.cost)]
    assert len(series) == 2
    for line in series:
        own = [job for job in jobs if job.plan.request.gpu == line.name]
        assert sorted(line.points) == sorted((job.seconds / 3600, job.cost) for job in own)
