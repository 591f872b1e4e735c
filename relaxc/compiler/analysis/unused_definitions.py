"""Warn if a file's own algorithm or codec is not the one that runs (RX0110).

A file that runs one of its algorithms may keep others as variants, and the same holds for codecs. But a definition with
a name of the library is never taken for a variant, since the library's definition may run in its place.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from relaxc.compiler.spec import library
from relaxc.compiler.spec.params import name_span
from relaxc.compiler.spec.spec import CodecUse, Spec
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Collector


def check_unused_definitions(spec: Spec, codec_uses: Iterable[CodecUse], report: Collector) -> None:
    """`codec_uses` are the codecs that the spec's statements encode with."""
    algorithms = {use.definition.name for use in spec.uses if not use.is_from_library}
    for item in _suspicious(spec.algorithms, algorithms, library.specs()):
        message = f"the algorithm `{item.name}` is never used"
        report.warn("RX0110", message, name_span(item, "algorithm"), help=f"write `relax with {item.name}`")
    codecs = {use.name for use in _with_inner_codecs(codec_uses) if use.definition.span.source is spec.source}
    for item in _suspicious(spec.codecs, codecs, library.codecs()):
        message = f"the codec `{item.name}` is never used"
        help_ = f"write `compress = {item.name}`; a width such as `4bit` always means a codec of the library"
        report.warn("RX0110", message, name_span(item, "codec"), help=help_)


def _suspicious(
    definitions: Sequence[tree.Algorithm | tree.Codec], used: Collection[str], of_library: Collection[str]
) -> Sequence[tree.Algorithm | tree.Codec]:
    """Return the unused definitions that are not just variants."""
    copies = [item for item in definitions if item.name not in used and item.name in of_library]
    return copies if copies or used else definitions[:1]


def _with_inner_codecs(uses: Iterable[CodecUse]) -> Iterator[CodecUse]:
    """Yield the codecs, and the codecs in their arguments, as in `topk(1%, values = mine)`."""
    for use in uses:
        yield use
        yield from _with_inner_codecs(value for _, value in use.arguments if isinstance(value, CodecUse))
