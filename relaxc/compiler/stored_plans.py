"""Reads the spec that a plan's folder has stored, whichever release has written it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import islice, product
from pathlib import Path

from relaxc.base.resources import PLAN_LISTING, PLAN_SPEC
from relaxc.build.cache import read_listing
from relaxc.build.plan_directory import MANIFEST, read_portable
from relaxc.compiler.spec.identity import graphs_in, words
from relaxc.compiler.syntax.diagnostics import MAX_SPEC_BYTES, Source, SpecError
from relaxc.errors import BuildError
from relaxc.plan.manifest import Manifest, encode

MOST_ATTEMPTS = 256
"""Enough to match four files with their graphs."""


def stored_source(folder: Path, to_manifest: Callable[[Source], Manifest]) -> Source:
    """Return the plan's spec with the plan's own edge files, so that no file of the same name is read."""
    # A stored plan must open, even if its spec is larger than the limit.
    listing = read_listing(folder, PLAN_LISTING)
    stored = listing.files[PLAN_SPEC].bytes if listing and PLAN_SPEC in listing.files else 0
    source = replace(Source.read(folder / PLAN_SPEC, max(stored, MAX_SPEC_BYTES)), files={})
    with suppress(BuildError):  # A spec without edge files needs no manifest.
        files = read_portable(folder).files
        source = replace(source, files=_recovered_files(source, folder, to_manifest) if files is None else files)
    return source


def _recovered_files(source: Source, folder: Path, to_manifest: Callable[[Source], Manifest]) -> dict[str, str]:
    """Return the edge files of a plan of format 22. Its manifest has their graphs, but not their names."""
    names = dict.fromkeys(re.findall(r'(?:edges \(|arrows \(|=) "([^"]*)"', words(source.text)))
    graphs = graphs_in((folder / MANIFEST).read_bytes())
    texts = ["".join(f"{' '.join(map(str, edge))}\n" for edge in json.loads(each)) for each in dict.fromkeys(graphs)]
    for chosen in islice(product(texts, repeat=len(names)), MOST_ATTEMPTS):
        files = dict(zip(names, chosen, strict=True))
        with suppress(SpecError):
            if len(texts) == 1 or graphs_in(encode(to_manifest(replace(source, files=files)))) == graphs:
                return files
    return {}
