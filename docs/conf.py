"""Sphinx configuration. The build needs no network."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from docutils.nodes import Element, Text, abbreviation, document, raw
from prometheus_client import CollectorRegistry
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx
from sphinx.config import Config
from sphinx.environment import BuildEnvironment

# Document this checkout, even if another version is installed.
sys.path.insert(0, str(Path(__file__).parent))
sys.path.insert(0, str(Path(__file__).parent.parent))

import inventories

from sqlalchemy_brooq import __version__, queue
from sqlalchemy_brooq.config import SETTINGS
from sqlalchemy_brooq.config.options import OPTIONS

# The module imports this name only for type checkers, and autodoc needs it to resolve the signatures of Queue.
vars(queue)["CollectorRegistry"] = CollectorRegistry

project = "sqlalchemy-brooq"
author = "the sqlalchemy-brooq authors"
copyright = author  # noqa: A001 - sphinx's name
release = version = __version__

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.intersphinx",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "sphinx_llm.txt",
]
exclude_patterns = ["_build", "changes"]

myst_heading_anchors = 3
#: Single backquotes in docstrings are cross-references.
default_role = "py:obj"
add_module_names = False
autodoc_member_order = "bysource"
autodoc_typehints_format = "short"
#: Unwrapped, a signature of many arguments is one long line.
maximum_signature_line_length = 80

#: An unresolved reference fails the build.
nitpicky = True
nitpick_ignore_regex = [
    # Internal types that appear in signatures.
    ("py:class", r"sqlalchemy_brooq\.(config\.options\.\w+Keywords|runtime\.handlers\.\w+|queue\.Function)"),
    ("py:class", r"sqlalchemy_brooq\.(migrations\.helpers\.Op|testing\.idempotency\.SideEffects)"),
    ("py:(class|obj)", r"sqlalchemy_brooq\.tasks\.\w+|(typing\.)?~?[PR](\.args|\.kwargs)?"),
    ("py:class", r"(sqlalchemy_brooq\.(claim|models\.job)\.)?~?(_Hook|_R|_P(\.\w+)?)"),
    ("py:class", r"dataclasses\.InitVar|WSGIApplication"),
    # Projects without an inventory.
    ("py:class", r"TracerProvider|(prometheus_client\.registry\.)?CollectorRegistry"),
]

html_theme = "furo"
html_title = f"sqlalchemy-brooq {release}"
html_static_path = ["static"]
html_css_files = ["tables.css"]
html_js_files = ["tables.js"]

#: For coding agents, llms.txt lists a Markdown copy of each page that concerns users.
llms_txt_description = "Background jobs for SQLAlchemy applications on PostgreSQL, without a broker."
llms_txt_exclude = ["architecture", "decisions", "query-plans"]
llms_txt_suffix_mode = "replace"
llms_txt_nested_enabled = False


def configure_intersphinx(app: Sphinx, config: Config) -> None:
    """Point intersphinx at locally generated inventories."""
    config.intersphinx_mapping = inventories.write(Path(app.doctreedir) / "inventories")


def resolve_short_name(app: Sphinx, env: BuildEnvironment, node: pending_xref, contents: Element) -> Element | None:
    """Resolve references such as `Job` and `brooq.cancel` from any module."""
    name = node.get("reftarget", "").removeprefix("brooq.")
    found = {qualified for qualified, *_ in env.domains.python_domain.get_objects()}
    full = f"sqlalchemy_brooq.{name}"
    if node.get("refdomain") != "py" or full not in found:
        return None
    return env.domains.python_domain.resolve_xref(env, node["refdoc"], app.builder, "obj", full, node, contents)


def list_settings(_app: Sphinx, what: str, name: str, _object: object, _options: object, lines: list[str]) -> None:
    """Append the declared settings to the docstrings of `Config` and `HandlerOptions`."""
    rows = {"sqlalchemy_brooq.Config": SETTINGS, "sqlalchemy_brooq.HandlerOptions": OPTIONS}.get(name, {})
    if what == "class":
        for row in rows.values():
            rule = f", {row.rule.text}" if row.rule.text else ""
            lines.append(f":param {row.name}: {row.help} ({row.kind.name}{rule}; default ``{row.default_text}``)")


def add_directives(app: Sphinx, page: str, source: list[str]) -> None:
    """Add the directives that the Markdown files omit, because GitHub would show them as code."""
    if page == "changelog":
        source[0] = "```{include} ../CHANGELOG.md\n```\n"
    elif page == "index":
        # The sidebar shows only the captions of the root page, so the groups of guides are declared here.
        first, *others = toctrees(source[0])
        guides = toctrees((app.srcdir / "how-to/index.md").read_text(), "how-to/")
        source[0] += "".join([first, *guides, *others])
    elif page.endswith("index") and page != "how-to/index":
        source[0] += "".join(toctrees(source[0]))


def toctrees(index: str, directory: str = "") -> list[str]:
    """Return a toctree for each section of the page *index* that lists pages, with its heading as the caption."""
    trees = []
    for section in index.split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        if pages := re.findall(r"^- \[.+?\]\(([\w-]+(?:/index)?)\.md\)", section, re.MULTILINE):
            entries = "".join(f"{directory}{page}\n" for page in pages)
            trees.append(f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```\n")
    return trees


def prepare_markdown(app: Sphinx, doctree: document, _page: str) -> None:
    """Keep the ``*`` and ``/`` of signatures in the Markdown copies, and leave out the examples' hidden setup."""
    if app.builder.format == "html":
        return
    for separator in list(doctree.findall(abbreviation)):
        separator.parent.replace(separator, Text(separator.astext()))
    for node in list(doctree.findall(raw)):
        if node.astext().startswith("<!--"):
            node.parent.remove(node)


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_directives)
    app.connect("autodoc-process-docstring", list_settings, priority=600)
    app.connect("doctree-resolved", prepare_markdown)
    app.connect("missing-reference", resolve_short_name)
    app.connect("config-inited", configure_intersphinx, priority=400)
    skip_napoleon_for_attributes(app)


def skip_napoleon_for_attributes(app: Sphinx) -> None:
    """Keep napoleon from reading the text before a colon as the attribute's type."""
    kept: dict[str, list[str]] = {}

    def keep(_app: Sphinx, what: str, name: str, _object: object, _options: object, lines: list[str]) -> None:
        if what in {"attribute", "property"}:
            kept[name] = list(lines)

    def restore(_app: Sphinx, _what: str, name: str, _object: object, _options: object, lines: list[str]) -> None:
        lines[:] = kept.pop(name, lines)

    napoleon_priority = 500  # sphinx's default
    app.connect("autodoc-process-docstring", keep, priority=napoleon_priority - 1)
    app.connect("autodoc-process-docstring", restore, priority=napoleon_priority + 1)
