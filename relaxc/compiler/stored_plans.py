"""Reads the spec that a plan's folder has stored, whichever release has written it."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from relaxc.base.resources import PLAN_LISTING, PLAN_SPEC
from relaxc.build.cache import read_listing
from relaxc.build.plan_directory import MANIFEST, read_portable
from relaxc.compiler.spec.identity import graphs_in, words
from relaxc.compiler.syntax.diagnostics import MAX_SPEC_BYTES, Source
from relaxc.errors import RelaxError
from relaxc.plan.manifest import Manifest, encode

SMALLEST_RING = 3


def stored_source(folder: Path, to_manifest: Callable[[Source], Manifest]) -> Source:
    """Return the plan's spec with the plan's own edge files, so that no file of the same name is read."""
    # A stored plan must open, even if its spec is larger than the limit.
    listing = read_listing(folder, PLAN_LISTING)
    stored = listing.files[PLAN_SPEC].bytes if listing and PLAN_SPEC in listing.files else 0
    source = replace(Source.read(folder / PLAN_SPEC, max(stored, MAX_SPEC_BYTES)), files={})
    with suppress(RelaxError, ValueError):  # The compiler reports each edge file that the spec then lacks.
        files = read_portable(folder).files
        source = replace(source, files=_recovered_files(source, folder, to_manifest) if files is None else files)
    return source


def _recovered_files(source: Source, folder: Path, to_manifest: Callable[[Source], Manifest]) -> dict[str, str]:
    """Return the edge files of a plan of format 22. Its manifest has their graphs, but not their names."""
    names = list(dict.fromkeys(re.findall(r'"([^"]*)"', words(source.text))))
    graphs = [json.loads(graph) for graph in graphs_in((folder / MANIFEST).read_bytes())]
    if all(graph == graphs[0] for graph in graphs):
        return {name: _text_of(graph) for name in names for graph in graphs[:1]}
    # To find out which exchange reads which file, compile the spec with a ring of a different size in each file.
    rings = {name: _text_of([[i, (i + 1) % n] for i in range(n)]) for n, name in enumerate(names, SMALLEST_RING)}
    sizes = [len(json.loads(graph)) for graph in graphs_in(encode(to_manifest(replace(source, files=rings))))]
    return {names[size - SMALLEST_RING]: _text_of(graph) for size, graph in zip(sizes, graphs, strict=True)}


def _text_of(graph: list[list[float]]) -> str:
    return "".join(f"{' '.join(map(str, edge))}\n" for edge in graph)
