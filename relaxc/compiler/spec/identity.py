"""Describes which spec a plan comes from. Checkpoints hold these descriptions, so their form must never change."""

import re
from dataclasses import replace
from functools import partial
from hashlib import sha256

import msgspec

from relaxc.base import resources
from relaxc.compiler.spec import library
from relaxc.compiler.spec.spec import Spec
from relaxc.compiler.syntax import formatter
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.manifest import Manifest
from relaxc.plan.spec_differences import STATEMENTS


def identities(spec: Spec, manifest: Manifest) -> tuple[str, ...]:
    """Return the strings that identify a spec: its library names, its normalized text and its plan's hash.

    One match is enough. The name still matches after a release retunes the spec, the text after a change of the
    compiler, and the hash after an equivalent rewrite.
    """
    own = words(spec.source.text)
    names = [name for name, text in _library_texts().items() if text == own]
    settings = [words(f"{name}={value}") for name, value in sorted(spec.settings.items())]
    graphs = [sha256(graph).hexdigest() for graph in dict.fromkeys(graphs_in(msgspec.json.encode(manifest)))]
    text = words(spec.text)
    return *(" ".join([name, *settings]) for name in names), " ".join([text, *graphs]), manifest.hash


def settings_of(spec: Spec) -> dict[str, str]:
    """Return `Manifest.settings`. As with `--set`, a name means a param, or else this clause in each statement."""
    values = {STATEMENTS: [formatter.statement(replace(each, clauses=None)) for each in spec.statements]}
    for clause in (clause for each in spec.statements for clause in each.clauses or ()):
        values.setdefault(clause.key, []).append(formatter.expression(clause.value))
    clauses = {name: ", ".join(dict.fromkeys(texts)) for name, texts in values.items()}
    return clauses | {name: str(value) for name, value in spec.params}


def library_name(spec: Spec) -> str:
    """Return the library spec that equals `spec` except for the values of numeric params, or an empty string."""
    without_numbers = partial(re.sub, r"(\bparam \w+ =) \d[\d.]*", r"\1")
    own = without_numbers(words(spec.text))
    return next((name for name, text in _library_texts().items() if without_numbers(text) == own), "")


def _library_texts() -> dict[str, str]:
    return {name: words(Source.read(resources.folder("specs") / f"{name}.relax").text) for name in library.specs()}


def words(text: str) -> str:
    """Return the text of a spec without its comments, its layout and its `cluster`."""
    kept = (word for word in re.findall(r'"[^"\r\n]*"|#[^\r\n]*|[\w.]+|[^\s,;]', text) if not word.startswith("#"))
    return re.sub(r"\bcluster \{[^}]*\} ?", "", " ".join(kept)).strip()


def graphs_in(manifest: bytes) -> list[bytes]:
    """Return the edges of each exchange whose topology comes from a file, as JSON. `manifest` may have any format."""
    return re.findall(rb'\["(?:edges|arrows)",(\[\[.*?\]\])\]', msgspec.json.format(manifest, indent=-1))
