"""Griffe extension that renders doctests as code in the API reference."""

import re

import griffe


class DoctestSections(griffe.Extension):
    """Renames `Example:` sections to `Examples:`, the only heading under which Griffe parses doctests."""

    def on_instance(self, *, obj, **kwargs):
        if obj.docstring:
            obj.docstring.value = re.sub(r"^Example:$", "Examples:", obj.docstring.value, flags=re.MULTILINE)
