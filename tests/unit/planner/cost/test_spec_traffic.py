"""The traffic of programs against values computed by hand, and descriptions of exchanges."""

from __future__ import annotations

import pytest

from relaxc import pipeline
from relaxc.compiler.ir.program import Body
from relaxc.compiler.syntax.source import Source
from relaxc.planner.cost.exchange_text import describe_exchange
from relaxc.planner.cost.spec_traffic import (
    native_gradient,
    per_iteration,
    roundings,
    routed_bytes,
    sent_bytes,
    sent_in,
)

CODE = 1_000_000 + 8 * -(-1_000_000 // 512)
"""The bytes of a million elements with 8bit: 1 for each element and 8 for each block."""


def body_of(text: str) -> Body:
    (body,) = pipeline.to_program(pipeline.to_spec(Source("spec", text), {})).bodies
    return body


def algorithm(statements: str) -> Body:
    return body_of(f"algorithm a() {{ {statements} }}\nrelax with a")


def test_a_delayed_encoded_gradient() -> None:
    body = body_of("relax gradients { compress = 8bit, delay = 1, compensate = none }")
    (sent,) = sent_in(body, "")
    assert sent_bytes(sent, 4) == 1.5 * CODE and sent_bytes(sent, 1) == 0
    assert roundings(sent, 4) == 2 and sent.exchange is native_gradient(body)


@pytest.mark.parametrize(
    ("statements", "workers", "sent"),
    [
        ("grad = mean(grad) step", 4, 1.5 * 4e6),
        ("step every 8 { weight = mean(weight) }", 4, 1.5 * 4e6 / 8),
        ("step every 2 { every 5 { weight = mean(weight) } }", 2, 4e6 / 10),
        ("step every geometric(4) { weight = mix(weight, ring) }", 4, 2 * 4e6 / 4),
        ("step weight = mix(weight, ring)", 2, 4e6),
        ("step weight = mix(weight, chain)", 4, 6 / 4 * 4e6),
        ("step weight = mix(weight, complete)", 5, 4 * 4e6),
        ("step weight = mix(weight, one_peer_exponential)", 8, 4e6),
        ("step weight = mix(weight, random_pairs)", 4, 4e6),
        ("step weight = mix(weight, random_pairs)", 5, 4 / 5 * 4e6),
        ("step let q = encode(weight, 8bit) weight += mix(q, ring) - decode(q)", 4, 2 * CODE),
        ("step let q = encode(weight, 8bit) weight += mean(q) - decode(q)", 4, 3 * CODE),
        ("grad = sum(grad, compress = 8bit) step", 4, 1.5 * CODE),
        ("grad = mean(grad, compress = 8bit, route = gather) step", 4, 3 * CODE),
        ("grad = mean(grad, compress = topk(1%)) step", 5, 4 * (40_000 + 10_703)),
        ("grad = mean(grad, compress = randomk(1%)) step", 5, 1.6 * 40_000),
        ("grad = mean(grad, compress = dct(50, 25)) step", 3, 2 * 400 * (100 + 27)),
        ("step every 4 { let d = mean(weight) - weight after 2 { weight += d } }", 2, 4e6 / 4),
    ],
)
def test_bytes_per_iteration(statements: str, workers: int, sent: float) -> None:
    assert per_iteration(algorithm(statements), "", workers) == (round(sent), True)


def test_phases_send_different_things() -> None:
    body = algorithm("phase a for 9 { grad = mean(grad) } phase b { grad = mean(grad, compress = 8bit) } step")
    assert per_iteration(body, "a", 4) == (6_000_000, True)
    assert per_iteration(body, "b", 4) == (round(1.5 * CODE), True)


def test_an_unknown_period_counts_as_every_iteration() -> None:
    body = algorithm("step every min(2 ^ t, 8) { weight = mean(weight) }")
    assert per_iteration(body, "", 2) == (4_000_000, False)


@pytest.mark.parametrize(
    ("statements", "text"),
    [
        ("grad = mean(grad) step", "as soon as its gradients are ready"),
        ("step weight = mean(weight)", "an all-reduce computes the mean over all workers"),
        ("weight = mix(weight, ring) step", "each worker sends its value uncompressed"),
        ("step weight = mean(weight, compress = 8bit)", "each worker encodes its values (minmax("),
    ],
)
def test_descriptions(statements: str, text: str) -> None:
    body = algorithm(statements)
    (sent,) = sent_in(body, "")
    assert text in " ".join(describe_exchange(body, sent))


@pytest.mark.parametrize(("workers", "inner"), [(4, 2), (8, 4), (12, 3)])
def test_bytes_of_a_hierarchy_within_and_between_nodes(workers: int, inner: int) -> None:
    """Between nodes a worker sends encoded sums to owners and encoded results from there. Within a node it sends
    uncompressed chunks to leaders and encoded results."""
    body = body_of(f"relax gradients {{ route = hierarchy(inner = {inner}), compress = 8bit, feedback = worker }}")
    (sent,), machines = sent_in(body, ""), workers // inner
    found = routed_bytes(sent, workers)
    assert found[True] == pytest.approx(2 * (machines - 1) / workers * CODE)
    assert found[False] == pytest.approx((inner - 1) * machines / workers * (4e6 + CODE))
    assert sent_bytes(sent, workers) == pytest.approx(sum(found.values()))
    assert roundings(sent, workers) == 2 and roundings(sent, inner) == 0
    assert describe_exchange(body, sent)[-1] == f"a node has {inner} workers"


def test_a_hierarchy_without_a_local_size_assumes_two_nodes() -> None:
    (sent,) = sent_in(body_of("relax gradients { route = hierarchy, compress = 8bit }"), "")
    assert routed_bytes(sent, 4)[True] == pytest.approx(2 / 4 * CODE)
    assert routed_bytes(sent, 3) == routed_bytes(sent_in(body_of("relax gradients { compress = 8bit }"), "")[0], 3)
