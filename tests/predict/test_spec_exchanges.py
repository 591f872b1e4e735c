"""The bytes of statements against values computed by hand, and descriptions of exchanges."""

import pytest
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Body
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.schedule.mean_bytes import MeanBytes, mean_bytes
from relaxc.plan.schedule.plan_schedule import Schedule
from relaxc.predict.descriptions import describe_exchange
from relaxc.predict.traffic import first_iteration, schedule_statement, sent_in, times_encoded

CODE = 1_000_000 + 8 * -(-1_000_000 // 512)
"""The bytes of a million elements with 8bit: 1 for each element and 8 for each block."""


def body_of(text: str) -> Body:
    (body,) = to_program(pipeline.to_spec(Source("spec", text), {})).bodies
    return body


def spec_of(statements: str) -> str:
    return f"algorithm a() {{ {statements} }}\nrelax with a"


def schedule_of(text: str, workers: int) -> Schedule:
    return schedule_statement(pipeline.manifest_of(Source("spec", text), {}, "spec"), 0, workers)


def per_iteration(text: str, phase_block: str, workers: int) -> MeanBytes:
    return mean_bytes(schedule_of(text, workers), first_iteration(body_of(text), phase_block))


def about(size: float) -> object:
    """The gradient exchange adds a byte for each peer, which tells whether the parameter had a gradient."""
    return pytest.approx(size, abs=12)


def test_a_delayed_encoded_gradient() -> None:
    text = "relax gradients { compress = 8bit, delay = 1, compensate = none }"
    body = body_of(text)
    (sent,) = sent_in(body, "")
    assert per_iteration(text, "", 4).size == about(1.5 * CODE) and per_iteration(text, "", 1).size == 0
    assert times_encoded(sent, 4) == 2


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
    assert per_iteration(spec_of(statements), "", workers) == (about(sent), False)


def test_phases_send_different_things() -> None:
    text = spec_of("phase a for 9 { grad = mean(grad) } phase b { grad = mean(grad, compress = 8bit) } step")
    assert per_iteration(text, "a", 4) == (6_000_000, False)
    assert per_iteration(text, "b", 4) == (1.5 * CODE, False)


def test_an_unknown_period_counts_as_every_iteration() -> None:
    text = spec_of("step every min(2 ^ t, 8) { weight = mean(weight) }")
    assert per_iteration(text, "", 2) == (4_000_000, True)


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
    body = body_of(spec_of(statements))
    (sent,) = sent_in(body, "")
    assert text in " ".join(describe_exchange(body, sent))


def test_an_exchanged_number_adds_four_bytes() -> None:
    assert per_iteration("relax with sgp", "", 4).size == 4e6 + 4
