"""A Sphinx extension that makes the site from Markdown that also reads well in the repository.

The source folder of Sphinx is the repository, so a link to a page outside of docs/ works as any other link does.
"""

import os
import posixpath
import re
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from unittest.mock import patch

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

from relaxc.cli import commands
from relaxc.cli.main import status

CONTENTS = "docs/README"
COMMANDS_PAGE = "docs/reference/commands"
ENTRY = re.compile(r"^- \[(?P<title>.+)\]\((?P<path>.+)\.md\)$", re.MULTILINE)


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Give the front page, which is the README, a toctree for each section of the list of all pages."""
    if page != app.config.root_doc:
        return
    contents = app.env.doc2path(CONTENTS)
    app.env.note_dependency(contents)
    for section in Path(contents).read_text().split("\n## ")[1:]:
        entries = [f"{title} <{posixpath.normpath(f'docs/{path}')}>" for title, path in ENTRY.findall(section)]
        source[0] += "\n".join(
            ["\n```{toctree}", f":caption: {section.splitlines()[0]}", ":hidden:", "", *entries, "```\n"]
        )


def add_help_of_commands(app: Sphinx, page: str, source: list[str]) -> None:
    """Append the help of each command to the page of the commands."""
    if page != COMMANDS_PAGE:
        return
    app.env.note_dependency(commands.__file__)
    sections = [f"## relaxc {name}\n\n{help_of(name)}" for name in commands.COMMANDS]
    source[0] = "\n".join([source[0], help_of(), *sections])


def help_of(*command: str) -> str:
    output = StringIO()
    with redirect_stdout(output), patch.dict(os.environ, COLUMNS="100", NO_COLOR="1"):
        status([*command, "--help"])
    return f"```text\n{output.getvalue().strip()}\n```\n"


def allow_unlisted_page(app: Sphinx, _doctree: nodes.document) -> None:
    """Allow the list of all pages and the pages outside of docs/ to be missing from the navigation."""
    page = app.env.docname
    if page == CONTENTS or not page.startswith("docs/"):
        app.env.metadata[page]["orphan"] = True


def resolve_folders(app: Sphinx, doctree: nodes.document) -> None:
    """Redirect links to a folder to its README. Without a README, only the link's text is kept."""
    for link in list(doctree.findall(addnodes.pending_xref)):
        if link["reftype"] != "myst" or link["refdomain"] or link["reftarget"].startswith("#"):
            continue
        folder = posixpath.normpath(posixpath.join(posixpath.dirname(app.env.docname), link["reftarget"]))
        if f"{folder}/README" in app.env.found_docs:
            link.attributes.update(refdomain="doc", reftarget=f"{folder}/README", reftargetid=None)
        elif (app.srcdir / folder).is_dir():
            link.replace_self(nodes.inline("", "", *link[0].children))


def write_entrance(app: Sphinx, error: Exception | None) -> None:
    """Write an index.html at the top of the site, which leads to the front page."""
    if error is None:
        redirect = f'<!DOCTYPE html><meta http-equiv="refresh" content="0; url={app.config.root_doc}.html">\n'
        (app.outdir / "index.html").write_text(redirect)


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("source-read", add_navigation)
    app.connect("source-read", add_help_of_commands)
    app.connect("doctree-read", allow_unlisted_page)
    app.connect("doctree-read", resolve_folders)
    app.connect("build-finished", write_entrance)
    return {"parallel_read_safe": True}
