"""Sphinx configuration. `make docs` builds the site into build/docs, with the repository as the source folder."""

import sys
from pathlib import Path

from relaxc.version import __version__

sys.path.insert(0, str(Path(__file__).parent))  # for the extension repository_site

project = "relaxc"
release = __version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton", "repository_site"]
root_doc = "README"
include_patterns = ["**.md"]
exclude_patterns = [".*", "build", "dist", "*venv*", "**/node_modules"]

html_theme = "furo"
html_title = f"relaxc {release}"
html_show_copyright = False
html_copy_source = False
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_theme_options = {
    f"{theme}_css_variables": {f"color-brand-{use}": colour for use in ("primary", "content", "visited")}
    for theme, colour in (("light", "#0b6bcb"), ("dark", "#6cb2f7"))
}

myst_enable_extensions = ["alert"]  # GitHub's notes and warnings
myst_heading_anchors = 3
smartquotes_action = "qe"  # no dashes, which would change an option such as --spec
default_role = "code"  # docstrings write `names` in single backticks
autodoc_member_order = "bysource"
autodoc_typehints_format = "short"
python_maximum_signature_line_length = 88
