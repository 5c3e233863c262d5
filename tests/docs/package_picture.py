"""Draws the picture of the packages from the import contract in pyproject.toml."""

import tomllib

from tests.docs.pages import DOCS, ROOT

PATH = DOCS / "images/packages.svg"

TOOLS = "tools"
LIBRARY = "the training library"
COLORS = {TOOLS: "#e3ecfa", LIBRARY: "#fdeedb"}
PACKAGES = {
    "papers": (TOOLS, "reproduce: one folder for each paper"),
    "cli": (TOOLS, "the command line"),
    "compare": (TOOLS, "compare, the search, the tuner and check"),
    "auto": (TOOLS, "the choice of nodes, layout and exchange"),
    "reports": (TOOLS, "figures and HTML"),
    "simulator": (TOOLS, "predict, clusters, simulated and emulated engines"),
    "integrations": (LIBRARY, "Lightning and Transformers"),
    "trainer": (LIBRARY, "gt.train: the setup of a run, and its loop"),
    "attach": (LIBRARY, "gt.attach: distributes your own loop"),
    "tasks": (LIBRARY, "built-in models and datasets"),
    "pool": (LIBRARY, "machines, invites, files, and starting jobs"),
    "elastic": (LIBRARY, "who trains what in each round"),
    "network": (LIBRARY, "messages between workers"),
    "strategies": (LIBRARY, "DDP, local SGD, gossip, servers, model parallelism"),
    "runtime": (LIBRARY, "launchers and the real engine"),
    "comm": (LIBRARY, "codecs, exchanges and collectives"),
    "checkpoint": (LIBRARY, "saving, loading and resharding"),
    "core": (LIBRARY, "Task, Strategy, Context, the step and results"),
    "common": (LIBRARY, "errors, units, files and private PyTorch APIs"),
}
"""The group and the caption of each package."""

WIDTH = 460
LEFT = 32
ROW_HEIGHT = 48
GAP = 6


def read_layers() -> list[list[str]]:
    """Return the packages of each layer, from the top."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    (contract,) = (entry for entry in settings["tool"]["importlinter"]["contracts"] if entry["type"] == "layers")
    return [layer.split(" | ") for layer in contract["layers"]]


def draw() -> str:
    """Return the picture as SVG. It is narrow enough to be read on a phone."""
    layers = read_layers()
    height = len(layers) * ROW_HEIGHT + GAP
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"',
        '  font-family="Helvetica, Arial, sans-serif" font-size="14" text-anchor="middle" fill="#1c1e24">',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
    ]
    centers: dict[str, list[int]] = {group: [] for group in COLORS}
    for row, packages in enumerate(layers):
        top = GAP + row * ROW_HEIGHT
        width = (WIDTH - LEFT) // len(packages) - GAP
        for column, package in enumerate(packages):
            group, caption = PACKAGES[package]
            left = LEFT + column * (width + GAP)
            middle = left + width // 2
            centers[group].append(top + (ROW_HEIGHT - GAP) // 2)
            lines += [
                f'<rect x="{left}" y="{top}" width="{width}" height="{ROW_HEIGHT - GAP}" fill="{COLORS[group]}"/>',
                f'<text x="{middle}" y="{top + 17}" font-weight="bold">{package}</text>',
                f'<text x="{middle}" y="{top + 35}">{caption}</text>',
            ]
    border = centers[TOOLS][-1] + ROW_HEIGHT // 2
    lines += [
        f'<line x1="0" y1="{border}" x2="{WIDTH}" y2="{border}" stroke="#1c1e24" stroke-width="2"/>',
        _vertical_label(TOOLS, 20, border // 2),
        _vertical_label(LIBRARY, 20, (border + height) // 2),
    ]
    return "\n".join([*lines, "</svg>\n"])


def _vertical_label(text: str, x: int, y: int) -> str:
    return f'<text transform="translate({x} {y}) rotate(-90)" font-weight="bold">{text}</text>'
