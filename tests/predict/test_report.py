"""The report of a plan: text chart, SVG, trace file, reasons, and the page in a browser."""

import json
import re
import shutil
import subprocess
from html.parser import HTMLParser
from pathlib import Path

import pytest
from sample_plans import manifest_of, network_with, profile_of
from waiting import HANG

from relaxc.predict.report import bucket_rows, chart, schedule_reasons, summary
from relaxc.predict.simulator.forecast import Forecast
from relaxc.predict.simulator.timeline import Activity, Timeline
from relaxc.tools.page import LEFT, WIDTH, Advice, PageContent, drawing, page, trace_events

HALF = Timeline(
    (Activity("compute", 0.0, 2.0, "forward"), Activity("link", 1.0, 3.0, "", 0), Activity("decode", 3.0, 4.0, "decode", 0)),
    4.0, 2.0, "compute",
)  # fmt: skip


def test_a_chart_shows_when_each_lane_is_busy() -> None:
    compute, encode, link, latency, decode, axis = chart(HALF, width=8).splitlines()
    assert compute == "  compute │████    │"
    assert encode == "  encode  │        │"
    assert link == "  link    │  ████  │"
    assert latency == "  latency │        │"
    assert decode == "  decode  │      ██│"
    assert axis.endswith("4 s")


def test_a_column_is_as_dark_as_its_lane_is_busy() -> None:
    quarter = Timeline((Activity("link", 0.0, 0.25, ""), Activity("encode", 0.0, 0.001, "")), 1.0, 1.0, "link")
    lines = chart(quarter, width=1).splitlines()
    assert lines[2] == "  link    │░│"
    assert lines[1] == "  encode  │░│", "a column with any busy time must not be blank"


def test_a_summary_lists_the_times_of_an_iteration() -> None:
    told = dict(summary(HALF))
    assert (told["iteration"], told["without an exchange"], told["bound by"]) == ("4 s", "2 s", "compute")
    assert told["exposed"] == "2 s (50% of the iteration)"
    assert told["link busy"] == "2 s"


def test_boxes_have_the_position_and_width_of_their_spans() -> None:
    drawn = drawing(HALF)
    boxes = re.findall(
        r'<rect class="box (\w+)[^"]*" data-bucket="(-?\d+)" x="([\d.]+)" y="\S+" width="([\d.]+)"', drawn
    )
    assert boxes == [
        ("compute", "-1", f"{LEFT:.2f}", f"{WIDTH / 2:.2f}"),
        ("link", "0", f"{LEFT + WIDTH / 4:.2f}", f"{WIDTH / 2:.2f}"),
        ("decode", "0", f"{LEFT + WIDTH * 3 / 4:.2f}", f"{WIDTH / 4:.2f}"),
    ]


def test_a_trace_has_a_thread_for_each_lane() -> None:
    events = json.loads(trace_events(HALF))["traceEvents"]
    spans = [e for e in events if e["ph"] == "X"]
    assert [(e["name"], e["pid"], e["ts"], e["dur"]) for e in spans[:3]] == [
        ("forward", 1, 0, 2e6), ("link", 1, 1e6, 2e6), ("decode", 1, 3e6, 1e6),
    ]  # fmt: skip
    assert spans[1]["args"] == {"bucket": 0} and spans[0]["args"] == {}
    threads = {(e["pid"], e["tid"]): e["args"]["name"] for e in events if e["name"] == "thread_name"}
    assert threads[1, spans[1]["tid"]] == "link" and len(threads) == 5


def test_each_schedule_reason_is_given_once() -> None:
    told = list(schedule_reasons(manifest_of("dpsgd")))
    assert len(told) == len(set(told)) == 2
    assert told[0][1:3] == ("the mix starts", "at the start of the iteration")


def a_report(text: str = "four_bits", **more) -> PageContent:
    manifest, profile = manifest_of(text), profile_of([1000, 2000])
    forecast = Forecast(manifest, profile, 2)
    timeline = forecast.over(network_with(1e-4))
    return PageContent(
        "a <b> & c", ["2 workers"], [], Advice("Keep this plan", ""), timeline,
        bucket_rows(manifest, profile, forecast, timeline), **more
    )  # fmt: skip


class Tags(HTMLParser):
    VOID = ("meta", "rect", "line", "br")

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.found: list[tuple[str, dict[str, str | None]]] = []

    def handle_starttag(self, tag, attrs) -> None:
        self.found.append((tag, dict(attrs)))
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag, attrs) -> None:
        self.found.append((tag, dict(attrs)))

    def handle_endtag(self, tag) -> None:
        if tag in self.VOID:
            return
        assert self.open and self.open[-1] == tag, (tag, self.open[-3:])
        self.open.pop()


def tags(text: str) -> list[tuple[str, dict[str, str | None]]]:
    parser = Tags()
    parser.feed(text)
    parser.close()
    assert not parser.open
    return parser.found


@pytest.mark.parametrize("text", ["four_bits", "dpsgd", "choco", "delayed_sgd", "streaming_diloco"])
def test_a_page_has_no_external_resources_and_links_every_bucket(text: str) -> None:
    found = tags(page(a_report(text)))
    links = [value or "" for _, attributes in found for name, value in attributes.items() if name in ("src", "href")]
    assert all(link.startswith("#") for link in links)
    assert not [tag for tag, _ in found if tag in ("link", "img", "iframe")]
    buckets = {attributes["id"] for tag, attributes in found if tag == "details"}
    assert {f"#{bucket}" for bucket in buckets} >= set(links) != set()


def test_text_is_escaped() -> None:
    text = page(a_report(schedule=[("<script>alert(1)</script>", "`<script>alert(1)`", "", "")]))
    assert "<title>a &lt;b&gt; &amp; c</title>" in text
    assert "<script>alert" not in text


# --- in a browser

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
in_chromium = pytest.mark.skipif(CHROMIUM is None, reason="no chromium: apt-get install chromium")


def dom(text: str, script: str, folder: Path, fragment: str = "") -> str:
    """The page's DOM after its own scripts and `script`."""
    path = folder / "report.html"
    path.write_text(text.replace("</body>", f"<script>{script}</script></body>"), encoding="utf-8")
    command = [str(CHROMIUM), "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
               f"--user-data-dir={folder / 'profile'}", "--dump-dom", f"{path.as_uri()}{fragment}"]  # fmt: skip
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG, check=True)
    return done.stdout


def answer(text: str) -> dict[str, object]:
    found = re.search(r'data-answer="([^"]*)"', text)
    assert found is not None, text[-2000:]
    answered: dict[str, object] = json.loads(found[1].replace("&quot;", '"'))
    return answered


ASK = """
const faults = [];
addEventListener("error", (e) => faults.push(e.message));
const details = document.querySelector('#bucket-0'), link = document.querySelector('svg a[href="#bucket-0"]');
const before = details.open;
link.dispatchEvent(new MouseEvent("click", { bubbles: true, cancelable: true }));
const box = link.querySelector(".box");
details.dispatchEvent(new MouseEvent("mouseenter"));
const lit = document.querySelectorAll(".box.lit").length, all = document.querySelectorAll('.box[data-bucket="0"]').length;
details.dispatchEvent(new MouseEvent("mouseleave"));
document.body.dataset.answer = JSON.stringify({
  before, after: details.open, lit, all, left: document.querySelectorAll(".box.lit").length, faults,
  seen: details.querySelector("table").getBoundingClientRect().height > 0,
  lanes: document.querySelectorAll("svg .row").length, wide: box.getBoundingClientRect().width > 0,
  rows: details.querySelectorAll("tbody tr").length,
});
"""


@pytest.mark.slow
@in_chromium
def test_a_box_opens_its_bucket(tmp_path: Path) -> None:
    report = a_report()
    found = answer(dom(page(report), ASK, tmp_path))
    assert found["before"] is False and found["after"] is True and found["seen"] and found["wide"]
    assert found["lit"] == found["all"] and found["lit"] and found["left"] == 0
    assert found["lanes"] == 5
    assert found["rows"] == len(report.buckets[0].parameters)
    assert found["faults"] == []


@pytest.mark.slow
@in_chromium
def test_a_link_to_a_bucket_finds_it_open(tmp_path: Path) -> None:
    ask = "document.body.dataset.answer = JSON.stringify({open: document.querySelector('#bucket-0').open});"
    assert answer(dom(page(a_report()), ask, tmp_path, "#bucket-0")) == {"open": True}
