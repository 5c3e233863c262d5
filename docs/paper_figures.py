"""MkDocs hooks that draw each paper's figures from the records.

`<!-- figure: NAME -->` stands for that of its experiment, and `<!-- gain: NAME -->` for its gain over what people run.
"""

import re

from mkdocs.structure.files import File
from mkdocs.utils import get_relative_url

from geartrain.papers.catalog import recorded_papers, recorded_result
from geartrain.reports.rendering import render_svg

MARKER = re.compile(r"<!-- (figure|gain): ([\w-]+) -->")


def on_files(files, config):
    """Add the figures to the site."""
    for result in recorded_papers().results:
        for kind, figure in {"figure": result.plot(), "gain": result.gain_plot()}.items():
            if figure is not None:
                svg = render_svg(figure.chart)
                files.append(File.generated(config, f"images/papers/{result.name}-{kind}.svg", content=svg))


def on_page_markdown(markdown, page, config, files):
    """Replace each marker by its image."""

    def image(match):
        kind, name = match.groups()
        description = "The speedup in each setting"
        if kind == "figure":
            description = "; ".join(plot.title for plot in recorded_result(name).findings.plots)
        path = get_relative_url(f"images/papers/{name}-{kind}.svg", page.file.src_uri)
        return f"![{description}]({path})"

    return MARKER.sub(image, markdown)
