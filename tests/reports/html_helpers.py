"""Render and parse fragments of a report."""

from html.parser import HTMLParser

from geartrain.reports.ranking import rank_runs
from geartrain.reports.rendering import render_template, template_environment
from geartrain.reports.runs_table import build_runs_table


def figure_html(figure):
    if figure.chart:
        figure.chart.to_dict(validate=True)  # pages skip the schema validation
    return str(template_environment().get_template("components.html.jinja").module.figure(figure))


def runs_table_html(runs):
    return render_template("runs_table", runs_table=build_runs_table(runs, rank_runs(runs)))


class ParsedHtml(HTMLParser):
    """Collects tags and checks that they are closed in order."""

    VOID = frozenset({"meta", "br", "img", "wbr", "link", "input"})

    def __init__(self, text):
        super().__init__()
        self.tags, self.stack, self.texts = [], [], []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))
        if tag not in self.VOID:
            self.stack.append(tag)

    def handle_startendtag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag):
        assert self.stack.pop() == tag

    def handle_data(self, data):
        self.texts.append(data)
