"""Setting clauses in the statements of a spec."""

from __future__ import annotations

import pytest

from relaxc.compiler.check.check import check
from relaxc.compiler.check.rewrite import open_codecs, open_routes, rewritten
from relaxc.compiler.syntax.diagnostics import SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source

TEXT = """# kept
relax   gradients for "norm.*" {topology=gather}
relax gradients for ndim >= 2 { compress = auto, delay = 1 }  # and this
relax gradients { compress = auto, route = auto }
"""
FILE = parse(Source("spec", TEXT))


def test_open_statements() -> None:
    assert (open_codecs(FILE), open_routes(FILE)) == ([1, 2], [1, 2])


def test_clauses_are_replaced_added_and_removed() -> None:
    edits = {1: {"compress": "topk(1%)", "route": "gather", "delay": None}, 2: {"compress": None, "route": None}}
    assert rewritten(FILE, edits).text == (
        "# kept\n"
        'relax   gradients for "norm.*" {topology=gather}\n'
        "relax gradients for ndim >= 2 { compress = topk(1%), route = gather }  # and this\n"
        "relax gradients\n"
    )


def test_a_knob_is_found_under_its_other_name() -> None:
    assert 'for "norm.*" { topology = all }' in rewritten(FILE, {0: {"route": "all"}}).text


def test_auto_without_a_network_is_an_error() -> None:
    with pytest.raises(SpecError) as caught:
        check(FILE)
    assert {d.code for d in caught.value.diagnostics} == {"RX0242"}
    assert all("--network" in d.help for d in caught.value.diagnostics)
