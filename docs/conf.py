"""Sphinx configuration, for ``nox -s docs``."""

from __future__ import annotations

import functools
import importlib.metadata
import inspect
import re
from collections.abc import Callable
from typing import Any

from sphinx.application import Sphinx

import trioraft.objects
from trioraft.replicated._methods import Command, Query

project = "trioraft"
author = "The trioraft contributors"
copyright = "2026, The trioraft contributors"
release = importlib.metadata.version("trioraft")
version = ".".join(release.split(".")[:2])

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.doctest",
    "sphinx.ext.napoleon",
    "sphinxcontrib_trio",
]

# Headings down to this level can be linked to, as on the page of the repository.
myst_heading_anchors = 3

# Docstrings put names of code in single backticks.
default_role = "code"
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autodoc_default_options = {"members": True, "show-inheritance": True}
autodoc_class_signature = "separated"
# `sphinxcontrib_trio` marks how a thing is called (`await`, `async with`, `async for`). It replaces
# the documenters that are classes, and autodoc uses those with this option only.
autodoc_use_legacy_class_based = True
napoleon_google_docstring = True
napoleon_numpy_docstring = False
napoleon_use_rtype = False
napoleon_custom_sections = [("Cancellation", "notes_style")]
maximum_signature_line_length = 100

# No inventories of other projects are fetched, so that a build needs no network: their names stay
# plain text. So do the library's type aliases (`NodeId` is an int) and the types behind its public
# ones, which have no page of their own.
nitpick_ignore_regex = [
    (r"py:.*", r"(?!trioraft\b).*"),
    (r"py:.*", r"trioraft\.(?:\w+\.)*_\w+(?:\..*)?"),
    (
        r"py:.*",
        r"trioraft\.(core|wire|observe|storage|transport|group|manager|web|sessions|replicated)\..*",
    ),
]

html_theme = "furo"
html_title = f"trioraft {release}"
html_copy_source = False
exclude_patterns = ["_build"]


def setup(app: Sphinx) -> None:
    app.connect("builder-inited", show_calls)
    app.connect("source-read", adapt_page)


def adapt_page(app: Sphinx, name: str, source: list[str]) -> None:
    """Add what only Sphinx needs, so that the pages stay plain Markdown for code hosts."""
    if name == "changelog":
        source[0] = (app.srcdir.parent / "CHANGELOG.md").read_text()
    elif name == "index":
        for section in source[0].partition("\n## Contents\n")[2].split("\n### ")[1:]:
            caption, pages = section.partition("\n")[0], re.findall(r"\]\((\w+)\.\w+\)", section)
            lines = ["```{toctree}", ":hidden:", f":caption: {caption}", "", *pages, "```"]
            source[0] += "\n" + "\n".join(lines) + "\n"


def show_calls(app: Sphinx) -> None:
    """Document the commands and queries of built-in types as callers see them: as async methods."""
    classes = [one for _, one in inspect.getmembers(trioraft.objects, inspect.isclass)]
    for owner in {base for one in classes for base in one.__mro__}:
        for name, member in list(vars(owner).items()):
            if isinstance(member, Command | Query):
                setattr(owner, name, as_called(member.body.function))


def as_called(body: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(body)
    async def call() -> None: ...

    call.__signature__ = inspect.signature(body)  # type: ignore[attr-defined]  # a function takes any attribute
    del call.__wrapped__  # the body is not awaited
    return call
