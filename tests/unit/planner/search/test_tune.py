"""Variants of a spec, their ranking, and the best one for each network."""

from __future__ import annotations

from dataclasses import replace
from xml.etree import ElementTree as ET

import pytest
from sample_plans import free_network, profile_of

from relaxc import pipeline
from relaxc.compiler.codegen.plan import emit
from relaxc.compiler.syntax.source import Source
from relaxc.errors import UsageError
from relaxc.manifest import Manifest
from relaxc.planner.cost.network import CodecCost, LinearCost, Network
from relaxc.planner.search.ranking import Candidate, Map, bandwidth_ranges, best, candidates, network_map, ranked
from relaxc.planner.search.table import crossovers, format_rate, letters, svg_map, text_map
from relaxc.planner.search.variants import Variant, parse_grid, variants


def texts(spec: str, **given: tuple[str, ...]) -> list[str]:
    return [v.source.text for v in variants(Source("x", spec), {}, given)]


def test_knobs_are_replaced_or_added() -> None:
    found = texts(
        "relax gradients for ndim < 2 { compress = bf16 }\nrelax gradients { compress = 1bit, feedback = worker } # end\n",
        compress=("4bit", "none"),
        route=("all", "ring"),
        delay=("0", "2"),
    )
    head = "relax gradients for ndim < 2 { compress = bf16 }\nrelax gradients"
    late = "relax gradients for ndim < 2 { compress = bf16, delay = 2 }\nrelax gradients"
    assert found == [
        f"{head} {{ feedback = worker, compress = 4bit }} # end\n",
        f"{late} {{ feedback = worker, compress = 4bit, delay = 2 }} # end\n",
        f"{head} {{ feedback = worker, compress = 4bit, route = ring }} # end\n",
        f"{late} {{ feedback = worker, compress = 4bit, route = ring, delay = 2 }} # end\n",
        f"{head} # end\n",
        f"{late} {{ delay = 2 }} # end\n",
        f"{head} {{ route = ring }} # end\n",
        f"{late} {{ route = ring, delay = 2 }} # end\n",
    ]


def test_a_statement_with_its_own_delay_keeps_it() -> None:
    own = "relax gradients for ndim < 2 { delay = 3 }\nrelax gradients"
    assert texts(own, compress=("none",), route=("all",), delay=("0", "1")) == [own, f"{own} {{ delay = 1 }}"]


def test_a_delay_hides_the_exchange_of_a_spec_with_two_statements() -> None:
    """A synchronous exchange of a few parameters would wait behind the delayed one of all others."""
    spec = 'relax gradients for "p0.*"\nrelax gradients { compress = 4bit }'
    found = found_for(spec, compress=("4bit",), route=("all",), delay=("0", "1"))
    now, late = sorted(
        ranked(found.valid, profile_of([1000, 1_000_000]), free_network(2e-6), 4, 2), key=lambda r: r.candidate.order
    )
    assert now.timeline.exposed > 0.5
    assert late.timeline.exposed < 0.1 * now.timeline.exposed


def test_values_of_the_spec_are_among_the_variants() -> None:
    found = variants(Source("x", "relax gradients { compress = topk(1%), feedback = worker }"), {}, {})
    assert ("compress", "topk(1%)") in {pair for v in found for pair in v.values}


def test_a_knob_whose_value_is_a_param_is_not_varied() -> None:
    spec = "param width = 4bit\nrelax gradients { compress = width }"
    found = variants(Source("x", spec), {"other": "1"}, {"width": ("2bit", "8bit"), "route": ("all",), "delay": ("0",)})
    assert [v.settings for v in found] == [{"other": "1", "width": "2bit"}, {"other": "1", "width": "8bit"}]
    assert {v.source.text for v in found} == {spec.replace("{ compress = width }", "{ compress = width }")}


def test_params_of_an_algorithm_can_be_varied() -> None:
    spec = "param period = 8\nalgorithm a() { step every period { weight = mean(weight) } }\nrelax with a"
    found = variants(Source("x", spec), {}, {"period": ("2", "4")})
    assert [v.name for v in found] == ["period = 2", "period = 4"]
    assert [v.name for v in variants(Source("x", spec), {}, {})] == ["unchanged"]


def test_invalid_grids_are_refused() -> None:
    with pytest.raises(UsageError, match="--grid width: the spec has no such param"):
        variants(Source("x", "algorithm a() { step }\nrelax with a"), {}, {"width": ("4bit",)})
    with pytest.raises(UsageError, match="variants; give shorter lists"):
        variants(Source("x", "relax gradients"), {}, {"delay": tuple(map(str, range(200)))})


def test_an_unknown_name_in_a_grid_lists_the_known_ones() -> None:
    with pytest.raises(UsageError, match=r"--grid momentum: .*it has compress, delay, route, width"):
        variants(Source("s", "param width = 4\nrelax gradients"), {}, {"momentum": ("0.5",)})


def test_staleness_of_an_asynchronous_spec() -> None:
    def staleness(text: str) -> str:
        source = Source("s", text)
        return Candidate(Variant((), source, {}), pipeline.manifest_of(source, {}, "s"), 0).staleness

    late = "relax gradients for ndim < 2 { delay = 2 }\n"
    assert [staleness(late + last) for last in ("relax gradients", "relax weights { delay = async }")] == ["2", "any"]


def test_parse_grid() -> None:
    assert parse_grid(["width=4bit, 8bit", "c=topk(1%, x),none"]) == {
        "width": ("4bit", "8bit"), "c": ("topk(1%, x)", "none"),
    }  # fmt: skip
    for wrong in ("width", "=4bit", "width=", "width=,"):
        with pytest.raises(UsageError, match="--grid takes"):
            parse_grid([wrong])


def made(variant: Variant) -> Manifest:
    checked = pipeline.to_checked(pipeline.to_spec(variant.source, variant.settings))
    return emit(checked.program, pipeline.to_paths(checked.program), checked.facts, "x", None).manifest


def found_for(spec: str, **given: tuple[str, ...]):
    return candidates(variants(Source("x", spec), {}, given), made)


def test_invalid_variants_are_refused_and_equal_ones_left_out() -> None:
    found = found_for("relax gradients", compress=("none", "8bit", "7bit"), route=("all",), delay=("0", "00"))
    assert [c.variant.name for c in found.valid] == [
        "compress = none, route = all, delay = 0", "compress = 8bit, route = all, delay = 0",
    ]  # fmt: skip
    assert [v.name for v, _ in found.refused] == [
        "compress = 7bit, route = all, delay = 0", "compress = 7bit, route = all, delay = 00",
    ]  # fmt: skip


def test_ranking() -> None:
    found = found_for("relax gradients", compress=("none", "bf16", "8bit", "4bit"), route=("all",), delay=("0",))
    slow = ranked(found.valid, profile_of([100_000]), free_network(1e-5), 4, 2)
    assert [r.candidate.variant.values[0][1] for r in slow] == ["4bit", "8bit", "bf16", "none"]


def test_the_least_relaxed_of_equally_fast_variants_is_the_best() -> None:
    assert best({0: 1.019, 1: 1.0, 2: 1.5}) == 0
    assert best({0: 1.03, 1: 1.0, 2: 1.0}) == 1


COSTLY = Network(LinearCost(0.0, 0.0), codec_costs={
    "minmax(bits = 8, block = 512, rounding = nearest)": CodecCost(LinearCost(0.0, 1e-8), LinearCost(0.0, 0.0)),
})  # fmt: skip


def test_the_border_between_a_codec_and_no_compression() -> None:
    """The codec pays off below about 1.6 Gbit/s.

    With two workers, encoding 1 M elements 1.5 times at 10 ns takes 15 ms. It saves 3 of 4 MB, which take 15 ms at 1.6
    Gbit/s. Overlapping pieces raise the border a little. Backward takes no time, so it hides no communication.
    """
    found = found_for("relax gradients", compress=("none", "8bit"), route=("all",), delay=("0",))
    profile = profile_of([1_000_000], forward=1e-3, backward=0.0, ready=[0.0])
    made_map = network_map(found.valid, profile, COSTLY, 2, 2, bandwidths=[1e8, 1e9, 1e10], latencies=[0.0])
    assert made_map.answers == ((1, 1, 0),)
    assert made_map.gains[0][0] > made_map.gains[0][1] > made_map.gains[0][2] == 1
    (below, above) = bandwidth_ranges(made_map, 0)
    assert (below.low, below.order, above.high, above.order) == (1e8, 1, 1e10, 0)
    assert below.high == above.low == pytest.approx(10**9.5)


MAP = Map((1e7, 1e8, 1e9), (1e-5, 1e-3), ((1, 1, 0), (1, 1, 1)), ((3.0, 2.0, 1.0), (3.0, 2.0, 1.5)))


def two():
    return found_for("relax gradients", compress=("none", "8bit"), route=("all",), delay=("0",)).valid


def test_crossovers() -> None:
    assert list(crossovers(MAP, two(), 0)) == [
        "below 316 Mbit/s: compress = 8bit, route = all, delay = 0",
        "above 316 Mbit/s: no compression (compress = none, route = all, delay = 0)",
    ]
    assert list(crossovers(MAP, two(), 1)) == ["at all bandwidths: compress = 8bit, route = all, delay = 0"]


def test_text_map() -> None:
    assert letters(MAP) == {0: "A", 1: "B"}
    lines = text_map(MAP, two()).splitlines()
    assert lines[0] == "  latency, and bandwidths from 10 Mbit/s to 1 Gbit/s"
    assert lines[1].split() == ["10", "us", "B", "B", "A"]
    assert lines[2].split() == ["1", "ms", "B", "B", "B"]
    assert lines[-2:] == [
        "  A  no compression (compress = none, route = all, delay = 0)", "  B  compress = 8bit, route = all, delay = 0",
    ]  # fmt: skip


def test_svg_map() -> None:
    drawn = ET.fromstring(svg_map(MAP, two(), "a < b"))
    inside = [e.text for e in drawn.iter() if e.text]
    assert inside.count("B 3x") == 2 and "a < b" in inside
    colours = {e.get("fill") for e in drawn.iter() if e.tag.endswith("rect")}
    assert len(colours) == 3, "one colour for each of two variants, and the background"


@pytest.mark.parametrize(
    ("bits", "text"), [(1e7, "10 Mbit/s"), (1e9, "1 Gbit/s"), (999_999_999.0, "1 Gbit/s"), (5e4, "50 kbit/s")]
)
def test_format_rate(bits: float, text: str) -> None:
    assert format_rate(bits) == text


def test_a_map_varies_only_links_between_nodes() -> None:
    """With a single node, links between nodes make no difference."""
    found = two()
    network = replace(COSTLY, per_machine=2, inner=LinearCost(0.0, 1e-9), reduce=None)
    profile = profile_of([100_000], ready=[2.0])
    made_map = network_map(found[1:], profile, network, 2, 2, bandwidths=[1e7, 1e10], latencies=[1e-6])
    assert made_map.gains == ((1.0, 1.0),)
