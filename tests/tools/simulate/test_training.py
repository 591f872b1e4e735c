"""Simulated training: results against closed forms, specs of every kind, and the printed conclusions."""

import json
import math
import re
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from relaxc.cli import main
from relaxc.compiler import pipeline
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.compiler.reference.async_schedule import WAIT, AsyncRound, FixedDelay
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.tools.simulate.curves import Curve, check_output, conclusions, encode
from relaxc.tools.simulate.quadratic import LEARNING_RATE
from relaxc.tools.simulate.simulation import Simulation, order_of_iterations
from relaxc.tools.simulate.task import BUILT_IN, load_task
from relaxc.tools.simulate.training import LossPoint, Training, train

EXACT = "relax gradients"
RING = "relax weights { topology = ring }"
ASYNC = "algorithm a() { step  let m = mix(weight, ring)  let own = weight  after async { weight += m - own } } relax with a"


def typed(text: str) -> CheckedProgram:
    return pipeline.to_checked(pipeline.to_spec(Source("t.relax", text), {}))


def trained(text: str, workers: int = 4, iterations: int = 40, rate: float | None = None, **given: Any) -> Training:
    simulation = Simulation(load_task("quadratic", workers, 0), workers, iterations, rate=rate)
    return train(typed(text).program, simulation, **given)


def curvatures_and_minima() -> Any:
    """Return two arrays of the quadratic task, each with a row for each of four workers."""
    batches = [next(iter(load_task("quadratic", 4, 0).batches(rank))) for rank in range(4)]
    return np.array(batches, np.float64).swapaxes(0, 1)


def test_exact_averaging_follows_the_closed_form() -> None:
    curvatures, minima = curvatures_and_minima()
    mean, optimum = curvatures.mean(0), np.average(minima, 0, curvatures)
    for look in trained(EXACT):
        left = (1 - LEARNING_RATE * mean) ** look.iterations * optimum
        assert look.loss == pytest.approx(0.5 * (mean * left * left).sum(), rel=1e-3, abs=1e-9)
        assert look.spread == 0


def test_workers_of_a_ring_are_as_far_apart_as_the_fixed_point_says() -> None:
    """x = W (x - r c (x - b)), dpsgd's step and mix, solved for each element."""
    curvatures, minima = curvatures_and_minima()
    matrix = np.array([[1, 1, 0, 1], [1, 1, 1, 0], [0, 1, 1, 1], [1, 0, 1, 1]]) / 3
    last = trained(RING, iterations=400)[-1]
    fixed = []
    for c, b in zip(curvatures.T, minima.T, strict=True):
        fixed.append(np.linalg.solve(np.eye(4) - matrix * (1 - LEARNING_RATE * c), LEARNING_RATE * matrix @ (c * b)))
    x = np.array(fixed)
    assert last.spread == pytest.approx(np.sqrt(((x - x.mean(axis=1, keepdims=True)) ** 2).mean()), rel=1e-3)


@pytest.mark.parametrize("text", [EXACT, "relax gradients { compress = quadratic }", RING])
def test_a_thousand_workers(text: str) -> None:
    """The loss falls with every spec, and only the workers of a ring end with different weights."""
    looks = trained(text, workers=1024, iterations=3)
    assert looks[-1].loss < looks[0].loss / 4
    assert (looks[-1].spread == 0) == (text != RING)


WITHOUT_EXCHANGE = {
    "quadratic": (("--workers", 8, "--iterations", 50), 10),
    "text": (("--workers", 4), 1.05),
}
"""For each task, its options and a lower bound for the ratio of the loss without exchanges to the loss of allreduce."""


@pytest.mark.every_case
@pytest.mark.parametrize("task", [pytest.param(t, marks=[pytest.mark.slow] * (t == "text")) for t in BUILT_IN])
def test_workers_that_never_communicate_do_clearly_worse_than_allreduce(task: str, tmp_path: Path) -> None:
    options, ratio = WITHOUT_EXCHANGE[task]
    output = tmp_path / "out.json"
    never = "relax weights { every = 1000 }"
    assert status(never, "--task", task, *options, "--against", "allreduce", "-o", output) == 0
    alone, together = (curve["seeds"][0][-1][1] for curve in json.loads(output.read_text())["curves"])
    assert alone > ratio * together


def test_progress_is_reported() -> None:
    told: list[int] = []
    trained(EXACT, iterations=7, progress=told.append)
    assert told == [1, 2, 3, 4, 5, 6, 7]


def test_a_rate_too_large_ends_early() -> None:
    training = trained(EXACT, workers=2, iterations=2000, rate=50.0)
    assert not math.isfinite(training[-1].loss) and training[-1].iterations < 2000


@pytest.mark.parametrize("workers", [1, 4])
def test_asynchronous_workers(workers: int) -> None:
    first, last = (trained(ASYNC, workers)[i] for i in (0, -1))
    assert last.iterations == 40 and last.loss < 0.2 * first.loss


@pytest.mark.slow
@pytest.mark.parametrize("text", [
    "relax weights { delay = async(max = 1) }",
    "relax weights { delay = async(max = 2), topology = random_pairs }",
    "relax weights { delay = async(max = 3), every = 4 }",
    "relax with async_average { late = async(max = 3) }",
    "algorithm a { step  every 2 { weight += delay(mean(weight) - weight, async(max = 3)) } } relax with a",
])  # fmt: skip
@pytest.mark.parametrize("workers", [2, 3])
def test_bounded_staleness(text: str, workers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """An exchange that never arrives by itself is applied at its bound, or as soon as the others have started it."""
    first, last = (trained(text, workers)[i] for i in (0, -1))
    assert last.iterations == 40 and last.loss < 0.3 * first.loss
    bound, polls = int(re.search(r"max = (\d)", text)[1]), defaultdict(list)

    def never_arrives(_model: FixedDelay, exchange: AsyncRound, iteration: int, complete: bool) -> str:
        polls[exchange].append(complete and iteration - exchange.since >= bound)
        return WAIT

    monkeypatch.setattr(FixedDelay, "status", never_arrives)
    trained(text, workers)
    applied = [due for exchange, due in polls.items() if exchange.since + len(due) < 39]
    assert len(applied) > workers and all(due == [False] * (len(due) - 1) + [True] for due in applied)
    assert min(map(len, applied)) == bound


def test_an_asynchronous_exchange_together_with_a_synchronous_mean() -> None:
    text = ASYNC.replace("step", "grad = mean(grad) step")
    assert trained(text)[-1].loss == pytest.approx(trained(EXACT)[-1].loss, rel=1e-3)


def test_all_workers_run_the_same_number_of_iterations() -> None:
    found = order_of_iterations(5, 20, 1)
    assert sorted(found) == sorted(list(range(5)) * 20) and found != sorted(found)
    assert found.index(0) < found.index(4)


def test_an_unknown_optimizer(capsys: pytest.CaptureFixture[str]) -> None:
    text = "algorithm a() { step  weight -= 0.1 * optimizer.eps } relax with a"
    assert status(text, "--task", "quadratic", "--workers", 4, "--iterations", 3) == 1
    assert "error[RX0450]: the task's optimizer, SGD, has no `optimizer.eps`" in capsys.readouterr().err


# --- conclusions

LOOKS = (LossPoint(0, 8.0, 0.0), LossPoint(10, 4.0, 0.0), LossPoint(20, 2.0, 0.5))


def curve(name: str, losses: list[float], seconds: float | None = None) -> Curve:
    looks = tuple(LossPoint(10 * n, loss, 0.25) for n, loss in enumerate(losses))
    return Curve(name, (looks,), seconds)


def test_where_a_loss_is_first_reached() -> None:
    one = Curve("a", (LOOKS, LOOKS[:2]), None)
    assert one.points == [(0, 8.0, 8.0, 8.0), (10, 4.0, 4.0, 4.0)]
    assert curve("a", [8, 4, 2]).reached(3.0) == 15.0 and curve("a", [8, 4, 2]).reached(1.0) is None
    assert curve("a", [8, 4]).reached(9.0) == 0.0


def test_conclusions_name_the_faster_run() -> None:
    quick, exact = curve("q", [8, 5, 3, 2], 0.1), curve("e", [8, 4, 2, 1], 0.5)
    said = conclusions([quick, exact])
    assert said[0] == "q: the loss goes from 8 to 2; workers end 0.25 apart"
    assert said[2] == "a loss of 2 takes q 30 iterations and e 20; over this network 3 s and 10 s: q is 3.33x faster"
    assert "network" not in conclusions([curve("q", [8, 2]), curve("e", [8, 1])])[2]
    assert conclusions([curve("q", [8, 2], 1.0), curve("e", [8, 2], 1.0)])[2].endswith("no difference")


def test_conclusions_report_a_loss_that_does_not_converge() -> None:
    assert conclusions([curve("a", [1, 2])])[0].startswith("a: the loss does not converge: it goes from 1 to 2;")
    assert "from 3 to 2, after a low of 1;" in conclusions([curve("a", [3, 1, 2])])[0]
    assert "up" not in conclusions([curve("a", [3, 1.9, 2])])[0]
    said = conclusions([curve("a", [1, float("nan")]), curve("e", [1, 0.5])])
    assert said[0] == "a diverges: its loss is not finite after 10 iterations" and len(said) == 2


# --- files and the command


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "start"), [(".png", b"\x89PNG"), (".svg", b"<?xml"), (".pdf", b"%PDF"), (".html", b"<!doctype")]
)
def test_pictures(kind: str, start: bytes) -> None:
    pytest.importorskip("matplotlib")
    curves = [curve("a", [8, 4, 2], 0.1), Curve("b", (LOOKS,) * 2, 0.5)]
    made = encode(kind, curves, ["a < b"], "t & u")
    assert made.startswith(start)
    if kind == ".html":
        page = made.decode()
        assert "a &lt; b" in page and "t &amp; u" in page and "<svg" in page
        assert "<script" not in page and 'href="http' not in page and "src=" not in page
    if kind == ".svg":
        assert made == encode(kind, curves, [], "t & u")


def test_json_output() -> None:
    made = json.loads(encode(".json", [curve("a", [8, float("inf")], 0.1)], ["said"], "t"))
    assert made["curves"] == [
        {"name": "a", "seconds_of_an_iteration": 0.1, "seeds": [[[0, 8.0, 0.25], [10, None, 0.25]]]}
    ]


def test_without_matplotlib(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert status("allreduce", "--task", "quadratic", "--workers", 2, "-o", tmp_path / "a.png") == 1
    said = capsys.readouterr().err
    assert "error[RX0453]: pictures need matplotlib" in said and "relaxc[plot]" in said
    check_output(tmp_path / "a.json")


def status(*arguments: object) -> int:
    return main.status(["simulate", *map(str, arguments)])


def test_a_compensated_delay_with_plain_sgd_gets_a_warning_and_a_straight_axis(
    capsys: pytest.CaptureFixture[str],
) -> None:
    given = ("--task", "quadratic", "--workers", 2, "--iterations", 40, "--against", "delayed_sgd")
    assert status("delay=1", *given) == 0
    out, err = capsys.readouterr()
    assert err.count("RX0433") == 1 and ": [RX0433] SGD has no momentum" in err
    assert "e+" in out and {line.index("│") for line in out.splitlines() if "│" in line} == {8}


@pytest.mark.slow
def test_the_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    output, spec = tmp_path / "out.json", tmp_path / "s.relax"
    spec.write_text("param width = 8bit\nrelax gradients { compress = width }\n")
    given = ("--task", "quadratic", "--workers", 4, "--iterations", 30, "--against", "allreduce", "--seeds", 2)
    assert status(spec, *given, "--network", "100Mbps, 1ms", "--set", "width=4bit", "-o", output) == 0
    out = capsys.readouterr().out
    assert "predicted time, s" in out and "o s --set width=4bit   + allreduce" in out and f"{output}: written" in out
    made = json.loads(output.read_text())
    assert [c["name"] for c in made["curves"]] == ["s --set width=4bit", "allreduce"]
    assert [len(c["seeds"]) for c in made["curves"]] == [2, 2]
    assert all(curve["seconds_of_an_iteration"] > 0.1 for curve in made["curves"]), "computation and an exchange"


@pytest.mark.slow
def test_the_default_task_is_a_transformer_that_learns(tmp_path: Path) -> None:
    assert status("allreduce", "--workers", 2, "--iterations", 12, "-o", tmp_path / "out.json") == 0
    made = json.loads((tmp_path / "out.json").read_text())
    first, *_, last = (loss for _, loss, _ in made["curves"][0]["seeds"][0])
    assert made["title"] == "text, 2 workers" and last < first - 0.5


def test_a_cluster_sets_the_workers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = tmp_path / "s.relax"
    spec.write_text("cluster { workers = 4 }\nrelax gradients\n")
    assert status(spec, "--task", "quadratic", "--iterations", 3) == 0
    assert "quadratic, 4 workers" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        ((), 2, "--workers 16"),
        (("--workers", 4, "-o", "a.jpg"), 2, "-o takes a name that ends with"),
        (("--workers", 4, "-o", "/absent/a.json"), 2, "there is no folder"),
        (("--workers", 4, "--network", "0Gbps"), 1, "RX0440"),
        (("--workers", 4, "--computation", -1), 2, "seconds from 0 up"),
        (("--workers", 4, "--against", "nothing"), 2, "the library has no spec 'nothing'"),
    ],
)
def test_invalid_arguments_are_refused(
    arguments: tuple[Any, ...], code: int, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status("allreduce", "--task", "quadratic", *arguments) == code
    assert said in capsys.readouterr().err


def test_a_topology_with_an_unsupported_number_of_workers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = tmp_path / "s.relax"
    spec.write_text("relax weights { topology = hypercube }\n")
    assert status(spec, "--task", "quadratic", "--workers", 6) == 1
    assert "hypercube" in capsys.readouterr().err
