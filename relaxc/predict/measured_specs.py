"""Maps between a spec and its name in the table of efficiencies. Unlike efficiency.py, it needs the compiler."""

from functools import cache

from relaxc.base.resources import folder
from relaxc.base.tuned_specs import split_settings
from relaxc.compiler.check.check import check
from relaxc.compiler.spec.spec import Spec, Use
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.compiler.syntax.parser import parse
from relaxc.predict import efficiency
from relaxc.predict.efficiency import ALONE, period_in, with_period


def name_of(spec: Spec) -> str:
    """Return the name of the measured spec with the same algorithms and arguments as `spec`, or "" if there is none."""
    names = dict.fromkeys(row.spec for row in efficiency.shipped() if row.spec != ALONE and not period_in(row.spec))
    if isinstance(period := dict(spec.params).get("period"), int | float):
        names[with_period(int(period))] = None
    wanted = [(use.selector, _computation(use)) for use in spec.uses]
    return next((name for name in names if efficiency.all_measured(name) and _computation_of(name) == wanted), "")


def source_of(name: str) -> tuple[Source, dict[str, str]]:
    """Return the text and the settings of a spec that the table names."""
    spec, settings = split_settings(name)
    return Source(spec, spec) if " " in spec else Source.read(folder("specs") / f"{spec}.relax"), settings


@cache
def _computation_of(name: str) -> list[object]:
    source, settings = source_of(name)
    return [(use.selector, _computation(use)) for use in check(parse(source), settings).uses]


def _computation(use: Use) -> object:
    """Return a value that is equal for statements that train alike. The route is ignored."""
    arguments = {a.name: a.value for a in use.arguments if a.kind != "route"}
    return use.definition.body, arguments, dict(use.names.params), dict(use.names.codecs)
