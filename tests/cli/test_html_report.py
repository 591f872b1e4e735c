"""The page of `relaxc explain --html`, for a spec of each family on a fast, a slow and a long link."""

import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from html import unescape
from pathlib import Path

import pytest
from invented_efficiencies import DELAYED, FOUR_BITS, invent
from sample_plans import profile_of

from relaxc.cli import main, model_options
from relaxc.tools.page import LEFT, WIDTH

FAMILIES = {
    "exact": "allreduce",
    "compressed": FOUR_BITS,
    "delayed": DELAYED,
    "local steps": "local_sgd",
    "DiLoCo": "relax updates { every = 10 }",
    "gossip": "dpsgd",
    "asynchronous": "swarm",
}
FAST, SLOW, LONG = "100Gbps, 5us", "5Mbps, 100us", "10Gbps, 200ms"
PROFILE = profile_of([50_000, 50_000], forward=0.02, backward=0.04)
MODEL = ["--model", "mine:model", "--computation", "0.06"]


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
        """The fraction of the time axis in which no lane has a box."""
        boxes = re.findall(r'class="box [^>]* x="([\d.]+)" y="\S+" width="([\d.]+)"', self.html)
        covered = {x for start, width in boxes for x in range(round(float(start)), round(float(start) + float(width)))}
        return len(set(range(LEFT, LEFT + WIDTH)) - covered) / WIDTH


Explain = Callable[..., Page]


@pytest.fixture
def explain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Explain:
    """Writes the page of a spec."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(model_options, "profile_of", lambda *_: PROFILE)
    invent(monkeypatch, alone=(0.01,))

    def page(spec: str, network: str, workers: int = 4) -> Page:
        cluster = ["--network", network, "--workers", str(workers)]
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
    assert page.texts("reasons", "td") or page.texts("reasons", "p")


@pytest.mark.slow
def test_the_ratio_and_the_advice_agree_with_predict(explain: Explain, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.status(["predict", *MODEL, "--network", SLOW, "--workers", "4"]) == 0
    found = re.search(r"\n +(\w+) +([\d.]+) .*--spec \1 ", capsys.readouterr().out, re.DOTALL)
    assert found is not None
    assert explain("allreduce", SLOW).action == f"Try {found[1]}"
    picked = explain(found[1], SLOW)
    assert picked.action == "Keep this plan"
    iteration, to_loss = (float(picked.figures[name].split()[0]) for name in ("Iteration", "Time to a loss"))
    assert to_loss == pytest.approx(float(found[2]), abs=0.006)
    assert iteration == pytest.approx(0.9 * to_loss, abs=0.006)


@pytest.mark.slow
def test_the_command_of_the_advice_is_valid(explain: Explain) -> None:
    (command,) = explain("allreduce", SLOW).texts("next", "pre")
    assert shlex.split(command)[:5] == ["relaxc", "run", "--spec", "late_updates", "--"]


def test_a_plan_without_a_measured_efficiency_is_never_called_the_best(explain: Explain) -> None:
    page = explain("swarm", SLOW)
    assert page.action == "Compare this plan with late_updates"
    assert re.search(r"only if its efficiency on your model is above 0\.\d\d", page.section("next"))


def test_the_page_says_where_one_host_is_faster(explain: Explain, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "One host alone" not in explain("bf16", LONG).html
    invent(monkeypatch, alone=(0.9,))
    assert "One host alone is faster" in explain("bf16", LONG).section("next")


def test_one_worker_has_a_page(explain: Explain) -> None:
    assert explain("bf16", SLOW, workers=1).action == "Stay with DDP"
