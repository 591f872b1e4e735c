"""Warn if a file's own algorithm or codec is not the one that runs (RX0110).

If a file uses one of its algorithms, its other algorithms count as alternatives and get no warning. The same applies to
codecs. An unused definition with a name from the library always gets one, since the library's may run in its place.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from relaxc.compiler.spec import library
from relaxc.compiler.spec.params import name_span
from relaxc.compiler.spec.spec import CodecUse, Spec
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Collector


def check_unused_definitions(spec: Spec, codec_uses: Iterable[CodecUse], report: Collector) -> None:
    """Warn about the algorithms and codecs that the file defines but doesn't use.

    `codec_uses` are the codecs that the spec's statements encode with.
    """
    algorithms = {use.definition.name for use in spec.uses if not use.is_from_library}
    for item in _definitions_to_report(spec.algorithms, algorithms, library.specs()):
        message = f"the algorithm `{item.name}` is never used"
        report.warn("RX0110", message, name_span(item, "algorithm"), help=f"write `relax with {item.name}`")
    uses = list(_with_inner_codecs(codec_uses))
    from_file = {use.name for use in uses if use.definition.span.source is spec.source}
    from_library = {use.name for use in uses if use.definition.span.source is not spec.source}
    for item in _definitions_to_report(spec.codecs, from_file - from_library, library.codecs()):
        message = f"the codec `{item.name}` is " + ("not used everywhere" if item.name in from_file else "never used")
        help_ = f"write `compress = {item.name}`; a width such as `4bit` always means a codec of the library"
        report.warn("RX0110", message, name_span(item, "codec"), help=help_)


def _definitions_to_report(
    definitions: Sequence[tree.Algorithm | tree.Codec], used: Collection[str], library_names: Collection[str]
) -> Sequence[tree.Algorithm | tree.Codec]:
    """Return the unused definitions with a name from the library, or else the first definition if none is used."""
    if copies := [item for item in definitions if item.name not in used and item.name in library_names]:
        return copies
    return [] if used else definitions[:1]


def _with_inner_codecs(uses: Iterable[CodecUse]) -> Iterator[CodecUse]:
    """Yield the codecs, and the codecs in their arguments, as in `topk(1%, values = mine)`."""
    for use in uses:
        yield use
        yield from _with_inner_codecs(value for _, value in use.arguments if isinstance(value, CodecUse))
