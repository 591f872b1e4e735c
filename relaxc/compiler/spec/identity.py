"""Describes which spec a plan comes from. Checkpoints hold these descriptions, so their form must never change."""

import re
from hashlib import sha256

import msgspec

from relaxc.base import resources
from relaxc.compiler.spec import library
from relaxc.compiler.spec.spec import Spec
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.manifest import Manifest


def identities(spec: Spec, manifest: Manifest) -> tuple[str, ...]:
    """Return the strings that identify a spec: its library names, its normalized text and its plan's hash.

    One match is enough. The name still matches after a release retunes the spec, the text after a change of the
    compiler, and the hash after an equivalent rewrite.
    """
    own, folder = words(spec.source.text), resources.folder("specs")
    names = [name for name in library.specs() if words(Source.read(folder / f"{name}.relax").text) == own]
    settings = [words(f"{name}={value}") for name, value in sorted(spec.settings.items())]
    graphs = [sha256(graph).hexdigest() for graph in dict.fromkeys(graphs_in(msgspec.json.encode(manifest)))]
    text = words(spec.text)
    return *(" ".join([name, *settings]) for name in names), " ".join([text, *graphs]), manifest.hash


def words(text: str) -> str:
    """Return the text of a spec without its comments, its layout and its `cluster`."""
    kept = (word for word in re.findall(r'"[^"\r\n]*"|#[^\r\n]*|[\w.]+|[^\s,;]', text) if not word.startswith("#"))
    return re.sub(r"\bcluster \{[^}]*\} ?", "", " ".join(kept)).strip()


def graphs_in(manifest: bytes) -> list[bytes]:
    """Return the edges of each exchange whose topology comes from a file, as JSON. `manifest` may have any format."""
    return re.findall(rb'\["(?:edges|arrows)",(\[\[.*?\]\])\]', msgspec.json.format(manifest, indent=-1))
