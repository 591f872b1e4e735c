"""Collects the algorithms and codecs that a file defines, and finds algorithms by name, in the file or the library."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from relaxc.compiler.spec import library
from relaxc.compiler.spec.builtins import AUTO, BUILT_IN, BUILT_IN_CODECS, CODEC_WORDS
from relaxc.compiler.spec.params import ParamTable, name_span, parameter_spans, read_params
from relaxc.compiler.spec.spec import FileNames
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.collector import Collector, did_you_mean, truncated
from relaxc.compiler.syntax.diagnostics import Label
from relaxc.compiler.syntax.source import Span


@dataclass(frozen=True)
class AlgorithmDefinition:
    """An algorithm, and the names of the file that defines it."""

    definition: tree.Algorithm
    names: FileNames


@dataclass(frozen=True)
class Definitions:
    """The params, algorithms and codecs of one file."""

    params: ParamTable
    algorithms: dict[str, tree.Algorithm]
    codecs: dict[str, tree.Codec]

    @property
    def names(self) -> FileNames:
        return FileNames(self.params.values, self.codecs)

    def algorithm(self, name: str, span: Span, report: Collector) -> AlgorithmDefinition | None:
        """The algorithm of `relax with NAME`, from this file or the library. Report an error if there is none."""
        if name in self.algorithms:
            return AlgorithmDefinition(self.algorithms[name], self.names)
        file = library.spec(name)
        if file is None:
            help_ = did_you_mean(name, [*self.algorithms, *library.specs()]) or (
                f"define it: algorithm {truncated(name)}() {{ ... }}; `relaxc specs` lists the library"
            )
            report.error("RX0112", f"no algorithm `{truncated(name)}`", span, help=help_)
            return None
        definitions = collect_definitions(file, read_params(file, {}, report), report)
        if name not in definitions.algorithms:
            (statement,) = [item.span.text for item in file.items if isinstance(item, tree.Relax)][-1:]
            message = f"the spec `{name}` of the library defines no algorithm"
            report.error("RX0112", message, span, help=f"write {truncated(statement, 100)}")
            return None
        return AlgorithmDefinition(definitions.algorithms[name], definitions.names)


def collect_definitions(file: tree.File, params: ParamTable, report: Collector) -> Definitions:
    """The definitions of a file. Report names that are reserved or defined twice."""
    definitions = Definitions(params, {}, {})
    for item in file.items:
        if isinstance(item, tree.Algorithm) and _is_new(item, "algorithm", definitions.algorithms, report):
            definitions.algorithms[item.name] = item
        elif isinstance(item, tree.Codec) and _is_new(item, "codec", definitions.codecs, report):
            _check_codec_name(item, params, report)
            definitions.codecs[item.name] = item
    return definitions


def _is_new(
    item: tree.Algorithm | tree.Codec,
    keyword: str,
    known: dict[str, tree.Algorithm] | dict[str, tree.Codec],
    report: Collector,
) -> bool:
    _check_parameter_names(item.parameters, report)
    earlier = known.get(item.name)
    if earlier is not None:
        first = Label(name_span(earlier, keyword), "first defined here")
        message = f"the {keyword} `{item.name}` is defined twice"
        report.error("RX0106", message, name_span(item, keyword), "defined again", "choose another name", [first])
    return earlier is None


def _check_codec_name(item: tree.Codec, params: ParamTable, report: Collector) -> None:
    span = name_span(item, "codec")
    if item.name in (AUTO, *CODEC_WORDS, *BUILT_IN_CODECS):
        label = "a codec can't have this name"
        report.error("RX0104", f"`{item.name}` is a word of the language", span, label, "choose another name")
    elif item.name in params.spans:
        first = Label(params.spans[item.name], "the param is here")
        report.error("RX0106", f"`{item.name}` is defined twice", span, "defined again", "choose another name", [first])


def _check_parameter_names(parameters: Sequence[tree.FormalParameter], report: Collector) -> None:
    seen: dict[str, Span] = {}
    for parameter, span in zip(parameters, parameter_spans(parameters), strict=True):
        name = parameter.name
        if name in BUILT_IN:
            label = "a parameter can't have this name"
            report.error("RX0104", f"`{name}` is a word of the language", span, label, "choose another name")
        elif name in seen:
            first = Label(seen[name], "first here")
            report.error("RX0106", f"two parameters are called `{name}`", span, "again here", "rename one", [first])
        seen.setdefault(name, span)
