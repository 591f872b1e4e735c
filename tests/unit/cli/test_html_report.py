"""The page of `relaxc explain --html`, for a spec of each family on a fast, a slow and a long link."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass, replace
from html import unescape
from pathlib import Path

import pytest
from efficiencies import FOUR_BITS, table
from sample_plans import profile_of

from relaxc.cli import main, predict
from relaxc.planner.report.svg import LEFT, WIDTH
from relaxc.planner.search.candidates import Candidate, Target
from relaxc.planner.search.suggestions import suggestions

FAMILIES = {
    "exact": "allreduce",
    "compressed": FOUR_BITS,
    "delayed": "late_gradients",
    "local steps": "local_sgd",
    "DiLoCo": "relax updates { every = 10 }",
    "gossip": "dpsgd",
    "asynchronous": "swarm",
}
FAST, SLOW, LONG = "100Gbps, 5us", "5Mbps, 100us", "10Gbps, 200ms"
PROFILE = profile_of([50_000, 50_000], forward=0.02, backward=0.04)
TABLE = replace(table(late_gradients=(0.9, 1.0), alone=(0.01, 0.01)), suggested=("allreduce", "bf16", "late_gradients"))
MODEL = ["--model", "mine:model", "--sample", "f32[8,16]"]
CANDIDATES: dict[int, list[Candidate]] = {}
"""The suggested specs by the number of workers. They are compiled only once."""


@dataclass(frozen=True)
class Page:
    html: str

    def section(self, name: str) -> str:
        return self.html.split(f'<section id="{name}">')[1].split("</section>")[0]

    def texts(self, section: str, tag: str) -> list[str]:
        found = re.findall(f"<{tag}>(.*?)</{tag}>", self.section(section), re.DOTALL)
        return [unescape(re.sub("</?code>", "", text)) for text in found]

    @property
    def figures(self) -> dict[str, str]:
        return dict(zip(self.texts("figures", "h2"), self.texts("figures", "b"), strict=True))

    @property
    def action(self) -> str:
        return self.texts("next", "h2")[0]

    @property
    def blank(self) -> float:
        """The share of the time axis in which no lane has a box."""
        boxes = re.findall(r'class="box [^>]* x="([\d.]+)" y="\S+" width="([\d.]+)"', self.html)
        covered = {x for start, width in boxes for x in range(round(float(start)), round(float(start) + float(width)))}
        return len(set(range(LEFT, LEFT + WIDTH)) - covered) / WIDTH


def candidates(target: Target, own: None = None) -> list[Candidate]:
    if target.workers not in CANDIDATES:
        CANDIDATES[target.workers] = suggestions(target)
    return CANDIDATES[target.workers]


Explain = Callable[..., Page]


@pytest.fixture
def explain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Explain:
    """Writes the page of a spec. The model has fixed times, since measured times vary."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(predict, "profile_of", lambda *_: PROFILE)
    monkeypatch.setattr("relaxc.planner.search.measurements.shipped", lambda: TABLE)
    monkeypatch.setattr("relaxc.planner.search.suggestions.suggestions", candidates)

    def page(spec: str, network: str, workers: int = 4) -> Page:
        cluster = ["--network", network, "--workers", str(workers), "--cores", "2"]
        assert main.status(["explain", spec, *MODEL, *cluster, "--html", "page.html"]) == 0
        return Page(Path("page.html").read_text())

    return page


@pytest.mark.slow
@pytest.mark.parametrize(("network", "bound"), [(FAST, "compute"), (SLOW, "link"), (LONG, "latency")])
@pytest.mark.parametrize("family", FAMILIES)
def test_the_page_of_each_family_on_each_link(explain: Explain, family: str, network: str, bound: str) -> None:
    page = explain(FAMILIES[family], network)
    assert re.findall(r'<section id="(\w+)"', page.html)[:3] == ["figures", "next", "lanes"]
    assert re.fullmatch(r"[\d.]+ × DDP", page.figures["Iteration"])
    is_measured = family in ("exact", "compressed", "delayed", "local steps")
    assert page.figures["Time to a loss"].endswith("× DDP" if is_measured else "not measured")
    assert page.figures["Bound by"] == ("compute" if family == "asynchronous" else bound)
    assert page.blank < 0.02
    assert (page.action == "Stay with DDP") == (network == FAST)
    assert bool(page.texts("next", "pre")) == page.action.startswith(("Try", "Compare"))
    assert page.texts("reasons", "td") and not page.texts("reasons", "li")


def test_the_ratio_and_the_advice_agree_with_tune(explain: Explain, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.status(["tune", *MODEL, "--network", SLOW, "--workers", "4", "--cores", "2"]) == 0
    found = re.search(r"the pick is `(\w+)`, with ([\d.]+) of DDP's", " ".join(capsys.readouterr().out.split()))
    assert found is not None
    assert explain("allreduce", SLOW).action == f"Try {found[1]}"
    picked = explain(found[1], SLOW)
    assert picked.action == "Keep this plan"
    iteration, to_loss = (float(picked.figures[name].split()[0]) for name in ("Iteration", "Time to a loss"))
    assert to_loss == pytest.approx(float(found[2]), abs=0.006)
    assert iteration == pytest.approx(0.95 * to_loss, abs=0.006)


def test_the_commands_of_the_advice_are_valid(explain: Explain) -> None:
    compile_, run = (
        shlex.split(command.replace("\\\n", "")) for command in explain("allreduce", SLOW).texts("next", "pre")
    )
    assert compile_ == [
        "relaxc",
        "compile",
        "late_gradients",
        *MODEL,
        "--network",
        SLOW,
        "--workers",
        "4",
        "--cores",
        "2",
        "-o",
        run[3],
    ]
    assert run[:3] == ["relaxc", "run", "--spec"]


def test_a_plan_without_a_measured_efficiency_is_never_called_the_best(explain: Explain) -> None:
    page = explain("swarm", SLOW)
    assert page.action == "Compare this plan with late_gradients"
    assert re.search(r"only if its efficiency on your model is above 0\.\d\d", page.section("next"))


def test_ddp_is_counted_on_its_own_route(explain: Explain) -> None:
    page = explain("allreduce", LONG)
    found = re.search(r"against ([\d.]+) s with DDP", page.section("figures"))
    assert found is not None and float(found[1]) > 2.4, "a ring of 4 workers takes 6 round trips"
    assert float(page.figures["Iteration"].split()[0]) < 0.5


def test_the_page_says_where_one_worker_is_faster(explain: Explain, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "One worker alone" not in explain("bf16", LONG).html
    monkeypatch.setattr(
        "relaxc.planner.search.measurements.shipped",
        lambda: replace(table(alone=(0.9, 0.9)), suggested=TABLE.suggested),
    )
    assert "One worker alone is faster" in explain("bf16", LONG).section("next")


def test_one_worker_has_a_page(explain: Explain) -> None:
    assert explain("bf16", SLOW, workers=1).action == "Stay with DDP"
