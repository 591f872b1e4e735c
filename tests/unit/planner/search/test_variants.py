"""The variants of a spec that `relaxc tune SPEC` compares."""

from __future__ import annotations

import pytest

from relaxc.compiler.syntax.source import Source
from relaxc.errors import UsageError
from relaxc.planner.search.variants import Variants, parse_grid, variants


def found(spec: str, **grid: tuple[str, ...]) -> Variants:
    return variants(Source("x", spec), {}, grid, 4)


def test_ddp_comes_first_and_a_new_delay_applies_to_all_statements() -> None:
    first = "relax gradients for ndim < 2"
    spec = f"{first}\nrelax gradients {{ compress = 1bit, feedback = worker }} # end"
    ddp, own, *others = found(spec, compress=("none", "4bit"), delay=("0", "2")).candidates
    assert (ddp.name, own.name, own.own, own.source.text) == ("allreduce", "as written", True, spec)
    assert [each.source.text for each in others] == [
        f"{first}\nrelax gradients # end",
        f"{first}\nrelax gradients {{ compress = 4bit, feedback = worker }} # end",
        f"{first} {{ delay = 2 }}\nrelax gradients {{ delay = 2 }} # end",
        f"{first} {{ delay = 2 }}\nrelax gradients {{ compress = 4bit, feedback = worker, delay = 2 }} # end",
    ]


def test_a_statement_with_its_own_delay_keeps_it() -> None:
    spec = "relax gradients for ndim < 2 { delay = 3 }\nrelax gradients"
    texts = [each.source.text for each in found(spec, compress=("none",)).candidates[1:]]
    assert texts == [spec, f"{spec} {{ delay = 1 }}"]


def test_the_values_of_the_spec_are_among_the_variants() -> None:
    candidates = found("relax gradients { compress = topk(1%) }", delay=("0",)).candidates
    assert [each.name for each in candidates if each.own] == ["delay = 0, compress = topk(1%)"]


def test_params_are_varied_in_place_of_the_knobs_that_name_them() -> None:
    spec = "param width = 4bit\nrelax gradients { compress = width }"
    _, *candidates = found(spec, width=("8bit", "4bit"), delay=("0",)).candidates
    assert [(c.name, c.own) for c in candidates] == [
        ("delay = 0, width = 8bit", False),
        ("delay = 0, width = 4bit", True),
    ]
    assert candidates[0].settings == {"width": "8bit"}


def test_an_algorithm_has_only_the_variants_of_its_params() -> None:
    spec = "param period = 8\nalgorithm a() { step every period { weight = mean(weight) } }\nrelax with a"
    assert [each.name for each in found(spec, period=("2",)).candidates] == ["allreduce", "as written", "period = 2"]
    assert [each.name for each in found(spec).candidates] == ["allreduce", "as written"]


def test_invalid_variants_are_refused_and_equal_ones_left_out() -> None:
    result = found("relax gradients", compress=("none", "8bit", "7bit"), delay=("0",))
    assert [(c.name, c.own) for c in result.candidates] == [("allreduce", True), ("delay = 0, compress = 8bit", False)]
    assert list(result.refused) == ["delay = 0, compress = 7bit"]


def test_invalid_grids_are_refused() -> None:
    with pytest.raises(UsageError, match=r"--grid momentum: .*it has .*compress, .*width"):
        found("param width = 4\nrelax gradients", momentum=("0.5",))
    with pytest.raises(UsageError, match="variants; give shorter lists"):
        found("relax gradients", delay=tuple(map(str, range(200))))


def test_parse_grid() -> None:
    assert parse_grid(["width=4bit, 8bit", "c=topk(1%, x),none"]) == {
        "width": ("4bit", "8bit"), "c": ("topk(1%, x)", "none"),
    }  # fmt: skip
    for wrong in ("width", "=4bit", "width=", "width=,"):
        with pytest.raises(UsageError, match="--grid takes"):
            parse_grid([wrong])
