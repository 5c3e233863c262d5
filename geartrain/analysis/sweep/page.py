"""The page of a sweep: what was found in words, the map, the curves, all numbers in a table."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain import __version__
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.table import number
from geartrain.analysis.report.charts.plot import key
from geartrain.analysis.report.charts.svg import breakable, element, text
from geartrain.analysis.report.document import document
from geartrain.analysis.report.figures import card
from geartrain.analysis.sweep.picture import curves, swatch, winner_map, winner_of
from geartrain.analysis.sweep.points import ONE_NODE, Point, Swept
from geartrain.analysis.sweep.words import crossing_text, verdict

_MAP = (
    "Each rectangle shows the fastest strategy by colour, hatching and letter, or one node where that is faster than "
    'all nodes together. "!": does not fit into memory.'
)
_HOW = {
    "Samples": "Higher is better. The dashed line is one node alone, with the same batch per device.",
    "Exposed": "Share of the step in which the slowest worker waits for data in flight.",
}


def page(swept: Swept, subject: str, machine: str) -> str:
    """A whole HTML file, which asks the network for nothing.

    Args:
        subject: what is trained.
        machine: on what, and how it was predicted.
    """
    title = f"{subject}: {' and '.join(axis.key for axis in swept.axes)}"
    body = [
        element("header", element("p", "geartrain sweep", cls="kicker") + element("h1", text(title))),
        element("p", text(machine), cls="how"),
        _section("Result", _words(swept)),
        *([_section("Fastest strategy", _map(swept))] if len(swept.axes) == 2 else ()),
        _section("Curves", _curves(swept)),
        _section("Where the winner changes", _crossings(swept)),
        _section("All points", _table(swept)),
        element("footer", text(f"Written by geartrain {__version__}.")),
    ]
    return document(f"geartrain sweep: {title}", "\n".join(body))


def _section(title: str, body: str) -> str:
    return element("section", element("h2", text(title)) + element("div", body))


def _words(swept: Swept) -> str:
    first, *rest = verdict(swept)
    said = element("p", text(first), cls="lead") + _list(rest)
    if swept.warnings:
        said += element("h3", "Notable", cls="part") + _list(swept.warnings)
    return said


def _list(lines: Sequence[str]) -> str:
    return element("ul", "".join(element("li", text(line)) for line in lines)) if lines else ""


def _map(swept: Swept) -> str:
    shown = sorted({index for point in swept.points if (index := winner_of(swept, point)) is not None})
    names = [*swept.strategies, ONE_NODE]
    items = [element("li", swatch(swept, i) + element("span", breakable(names[i]))) for i in shown]
    legend = element("ul", "".join(items), cls="key")
    return element("div", card("Fastest strategy", winner_map(swept) + legend, _MAP, "wide"), cls="figures")


def _curves(swept: Swept) -> str:
    drawn = curves(swept)
    if not drawn:
        return element("p", "No curves: the values are names, not numbers.", cls="absent")
    cards = [card(title, figure + key(lines), _HOW[title.split()[0]]) for title, figure, lines in drawn]
    return element("div", "".join(cards), cls="figures")


def _crossings(swept: Swept) -> str:
    if not swept.crossings:
        return element("p", "The winner is the same everywhere.", cls="absent")
    return _list([crossing_text(swept, one) for one in swept.crossings])


def _table(swept: Swept) -> str:
    heads = [element("th", text(axis.key)) for axis in swept.axes]
    heads += [element("th", breakable(name), cls="n") for name in (*swept.strategies, ONE_NODE)]
    rows = "".join(_row(swept, point) for point in swept.points)
    table = element("table", element("thead", element("tr", "".join(heads))) + element("tbody", rows))
    how = "Samples per second. Bold: fastest that fits into memory; !: does not fit; -: cannot be predicted."
    return element("div", table, cls="scroll") + element("p", text(how), cls="how")


def _row(swept: Swept, point: Point) -> str:
    cells = [element("th", text(axis.text(point.at[axis.key]))) for axis in swept.axes]
    for index, one in enumerate((*point.predictions, point.one_node)):
        shown = text(speed_text(one))
        cells.append(element("td", element("b", shown) if index == point.winner else shown, cls="n"))
    return element("tr", "".join(cells))


def speed_text(one: Prediction | str | None) -> str:
    """Samples per second for a table."""
    if not isinstance(one, Prediction):
        return "-"
    return number(one.throughput) + ("" if one.fits else " !")
