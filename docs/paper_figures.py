"""MkDocs hooks that draw each paper's figure from its record, in place of `<!-- figure: NAME -->`."""

import re

from mkdocs.structure.files import File
from mkdocs.utils import get_relative_url

from geartrain.papers.catalog import recorded_papers, recorded_result
from geartrain.reports.rendering import render_svg

MARKER = re.compile(r"<!-- figure: ([\w-]+) -->")


def on_files(files, config):
    """Add the figures to the site."""
    for result in recorded_papers().results:
        svg = render_svg(result.plot().chart)
        files.append(File.generated(config, f"images/papers/{result.name}.svg", content=svg))


def on_page_markdown(markdown, page, config, files):
    """Replace each marker by its image."""

    def image(match):
        name = match[1]
        description = "; ".join(plot.title for plot in recorded_result(name).findings.plots)
        path = get_relative_url(f"images/papers/{name}.svg", page.file.src_uri)
        return f"![{description}]({path})"

    return MARKER.sub(image, markdown)
