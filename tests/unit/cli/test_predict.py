"""`relaxc explain` and `tune` with a model: their output, files and errors."""

from __future__ import annotations

import itertools
import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from efficiencies import table

from relaxc.cli import main
from relaxc.manifest import decode
from relaxc.schedule.module_waits import weight_readers
from relaxc.schedule.timeline import LANES

MODEL = """
from torch import nn

def model():
    return nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4))

def leaves():
    raise SystemExit(0)

class Leaving(nn.Linear):
    def forward(self, x):
        raise SystemExit(3)

def leaving():
    return Leaving(16, 4)
"""
ON = ["--model", "toy_to_predict:model", "--sample", "f32[8,16]"]
NETWORK = ["--network", "1Gbps, 100us"]
HTML = ["--html", "report.html"]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "toy_to_predict.py").write_text(MODEL)
    (tmp_path / "s.relax").write_text("relax gradients { compress = 4bit }\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("relaxc.planner.search.measurements.shipped", table)
    ticks = SimpleNamespace(perf_counter=itertools.count(0, 1e-5).__next__)  # the choices depend on the measured times
    monkeypatch.setattr("relaxc.planner.profile.measure.time", ticks)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(sys.modules, "toy_to_predict", raising=False)
    return tmp_path


def status(*arguments: str) -> int:
    return main.status(list(arguments))


def test_explain_predicts_for_each_number_of_workers(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert status("explain", "s.relax", *ON, *NETWORK, "--workers", "2", "--workers", "4") == 0
    out = capsys.readouterr().out
    assert out.count("without an exchange") == 2 and "predicted: 2 workers over" in out
    assert [line.split()[0] for line in out.splitlines() if "│" in line] == [*LANES] * 2


def test_explain_of_a_spec_alone_predicts_nothing(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert status("explain", "s.relax") == 0
    assert "predicted" not in capsys.readouterr().out


def test_a_cluster_in_the_spec_replaces_the_network_option(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = "cluster { workers = 4, bandwidth = 10Gbps, latency = 50us }\nrelax gradients\n"
    (folder / "c.relax").write_text(text)
    assert status("explain", "c.relax", *ON) == 0
    assert "predicted: 4 workers" in capsys.readouterr().out
    assert status("explain", "c.relax", *ON, "--workers", "2") == 1
    assert "error[RX0442]: the cluster in c.relax:1 describes 4 workers, not 2" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["explain", "s.relax", "--model", "toy_to_predict:model", *NETWORK], "give --model and --sample"),
        (["explain", "s.relax", *ON, "--workers", "2"], "no network"),
        (["explain", "s.relax", *ON, *NETWORK], "no number of workers"),
        (["explain", "s.relax", *HTML], "give --model and --sample, or a plan's folder"),
        (["explain", "s.relax", *ON, *HTML, "--workers", "2", "--workers", "4"], "give --workers only once"),
        (["tune", "s.relax", *NETWORK], "give --model and --sample"),
        (["tune", *ON, *NETWORK, "--workers", "2", "--set", "n=1"], "name the spec"),
        (["tune", *ON, *NETWORK, "--workers", "1"], "several workers"),
    ],
)
def test_missing_options_are_named(
    folder: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], said: str
) -> None:
    assert status(*arguments) == 2
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (["compile", "s.relax", *ON, *NETWORK, "--workers", "-4"], 2, "takes a number from 1 to 1048576"),
        (["compile", "s.relax", *ON, *NETWORK, "--workers", "0"], 2, "takes a number from 1 to 1048576"),
        (["compile", "s.relax", *ON, *NETWORK, "--workers", "100000000"], 2, "takes a number from 1 to 1048576"),
        (["explain", "s.relax", "--workers", "100000000"], 2, "takes a number from 1 to 1048576"),
        (["tune", "s.relax", *ON, *NETWORK, "--workers", "100000000"], 2, "1048576"),
        (["explain", "s.relax", *ON, "--network", "fast", "--workers", "2"], 1, "RX0440"),
        (
            ["compile", "s.relax", "--model", "toy_to_predict:leaves"],
            1,
            "error[RX0420]: toy_to_predict:leaves failed: SystemExit",
        ),
        (
            ["compile", "s.relax", "--model", "toy_to_predict:leaving", "--sample", "f32[8,16]"],
            1,
            "error[RX0422]: the model failed on the sample: SystemExit",
        ),
        (["compile", "s.relax", "--model", "toy_to_predict:model", "--sample", "f32[0,16]"], 1, "has no element"),
        (["compile", "s.relax", "--target", "cuda", "--arch", ""], 1, "RX053"),
        *(
            (
                [command, "s.relax", *ON, "--network", "1Gbps, per_machine=3", "--workers", "16"],
                1,
                "error[RX0442]: 16 workers don't fill nodes of 3",
            )
            for command in ("compile", "explain", "tune")
        ),
    ],
)
def test_invalid_input_is_refused_before_any_output(
    folder: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], code: int, said: str
) -> None:
    before = sorted(folder.iterdir())
    assert status(*arguments) == code
    captured = capsys.readouterr()
    assert said in " ".join(captured.err.split())
    assert "predicted" not in captured.out
    assert [path for path in sorted(folder.iterdir()) if path.name != "__pycache__"] == before


def test_neither_page_nor_trace_is_written_if_one_is_not_writable(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plan(folder)
    assert status("explain", "plan", *NETWORK, "--workers", "2", "--html", "r.html", "--trace", "no/t.json") == 2
    assert "can't write 'no/t.json'" in capsys.readouterr().err
    assert not (folder / "r.html").exists()


def plan(folder: Path) -> Path:
    assert status("compile", "s.relax", *ON, "-o", "plan") == 0
    return folder / "plan"


def test_a_report_is_a_page_and_a_trace(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    plan(folder)
    assert status("explain", "plan", *NETWORK, "--workers", "2", "--html", "r.html", "--trace", "t.json") == 0
    assert "r.html: written" in capsys.readouterr().out
    page = (folder / "r.html").read_text()
    assert "<code>compress = none</code>" in page and "0.weight" in page
    events = json.loads((folder / "t.json").read_text())["traceEvents"]
    assert {"compute", "link"} <= {event["cat"] for event in events if event["ph"] == "X"}


def test_the_page_of_a_plan_has_the_efficiency_of_its_spec(folder: Path) -> None:
    plan(folder)
    assert status("explain", "plan", *HTML, *NETWORK, "--workers", "2") == 0
    assert "The efficiency was 0.98 to 1.00" in (folder / "report.html").read_text()


def test_a_fitted_plan_says_what_it_was_fitted_to(folder: Path) -> None:
    assert status("compile", "s.relax", *ON, *NETWORK, "--workers", "2", "-o", "fitted") == 0
    assert status("explain", "fitted", *HTML, *NETWORK, "--workers", "2") == 0
    assert "buckets are optimized for this model, for 2 workers over" in (folder / "report.html").read_text()
    plan(folder)
    assert status("explain", "plan", *HTML, *NETWORK, "--workers", "2") == 0
    assert "A bucket is closed when it reaches its size limit" in (folder / "report.html").read_text()


def test_a_report_uses_the_network_that_the_plan_was_compiled_for(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status("compile", "s.relax", *ON, *NETWORK, "--workers", "2", "-o", "plan") == 0
    assert status("explain", "plan") == 0
    assert "2 workers over 1 Gbit/s" in capsys.readouterr().out
    assert status("explain", "plan", "--network", "10Gbps, 50us", "--workers", "4") == 0
    assert "4 workers over 10 Gbit/s" in capsys.readouterr().out


def test_a_plan_for_a_sharded_model(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The plan has the shapes of the whole parameters, and the report the times of one shard."""
    assert status("compile", "s.relax", *ON, *NETWORK, "--workers", "2", "--shards", "4", "-o", "plan") == 0
    shapes = [p.shape for p in decode((folder / "plan" / "manifest.json").read_bytes()).parameters or ()]
    assert shapes == [(32, 16), (32,), (4, 32), (4,)]
    assert status("explain", "plan") == 0
    assert "2 workers of 4 shards over 1 Gbit/s" in capsys.readouterr().out
    assert status("explain", "plan", "--shards", "1") == 0
    assert "2 workers over 1 Gbit/s" in capsys.readouterr().out
    for command in (["explain"], ["tune"]):
        assert status(*command, "s.relax", *ON, *NETWORK, "--workers", "2", "--shards", "4") == 0


def test_compile_refuses_a_plan_that_attach_would_refuse(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "s.relax").write_text("relax gradients for ndim >= 2\n")
    assert status("compile", "s.relax", *ON[:2], "-o", "plan") == 1
    assert "error[RX0401]: no statement of s governs parameter" in capsys.readouterr().err
    assert not (folder / "plan").exists()


def test_compile_names_statements_without_parameters(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "s.relax").write_text('relax gradients for "embed" { compress = 4bit }\nrelax gradients\n')
    assert status("compile", "s.relax", *ON[:2], "-o", "plan") == 0
    expected = 'warning: `relax gradients for "embed" { compress = 4bit }` governs no parameter of the model\n'
    assert capsys.readouterr().err.endswith(expected)


def test_a_plan_without_a_profile_has_no_report(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert status("compile", "s.relax", "-o", "bare") == 0
    assert status("explain", "bare", *NETWORK, "--workers", "2") == 1
    assert "error[RX0522]: the plan bare has no profile" in capsys.readouterr().err


def test_compile_says_which_route_it_chose_and_writes_it(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """With small messages and a high latency, `gather` is the fastest route."""
    far = ["--network", "1Gbps, 5ms", "--workers", "4", "-o", "plan"]
    (folder / "s.relax").write_text("relax gradients\n")
    assert status("compile", "s.relax", *ON, *far) == 0
    out = capsys.readouterr().out
    assert re.search(
        r"^route = auto: gather for statement 1; predicted iteration: [\d.]+ ms",
        out,
        re.MULTILINE,
    )
    assert (folder / "plan" / "spec.relax").read_text() == "relax gradients { route = gather }\n"
    (folder / "s.relax").write_text("relax gradients { route = all }\n")
    assert status("compile", "s.relax", *ON, *far) == 0
    assert "route" not in capsys.readouterr().out


def test_compile_refuses_an_unsupported_number_of_workers(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "s.relax").write_text("relax gradients { route = hierarchy(inner = 3) }\n")
    assert status("compile", "s.relax", *ON, *NETWORK, "--workers", "4", "-o", "plan") == 1
    err = capsys.readouterr().err
    assert "error[RX0376]: hierarchy(inner = 3) doesn't work with 4 workers" in err and "s.relax:1:27" in err
    assert not (folder / "plan").exists()
    assert status("compile", "s.relax", *ON, *NETWORK, "--workers", "6", "-o", "plan") == 0


def test_tune_shows_the_mistakes_of_a_spec(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "bad.relax").write_text("relax gradients { compress = 7bit }\n")
    assert status("tune", "bad.relax", *ON, *NETWORK, "--workers", "2") == 1
    assert "error[RX0201]" in capsys.readouterr().err


@pytest.mark.parametrize("command", [["explain"], ["tune"], ["compile", "-o", "made"]])
def test_an_unsupported_number_of_workers_is_refused(
    folder: Path, capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    """This also holds if another statement leaves its route to the planner."""
    (folder / "s.relax").write_text('relax weights for "0.*" { topology = hypercube }\nrelax gradients\n')
    assert status(*command, "s.relax", *ON, *NETWORK, "--workers", "6") in (1, 2)
    told = capsys.readouterr()
    assert "hypercube doesn't work with 6 workers" in told.out + told.err and "internal error" not in told.err
    assert not (folder / "made").exists()


@pytest.mark.parametrize("command", [["explain"], ["tune"]])
def test_a_codec_that_is_left_open_is_chosen_as_compile_does(
    folder: Path, capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    (folder / "s.relax").write_text("relax gradients { compress = auto }\n")
    assert status(*command, "s.relax", *ON, *NETWORK, "--workers", "4") == 0
    out = capsys.readouterr().out
    assert out.startswith("compress = auto: ") and "iteration" in out and "compress = auto)" not in out


def test_cores_are_at_least_one(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert status("compile", "s.relax", *ON, *NETWORK, "--workers", "4", "--cores", "0") == 2
    assert "--cores: takes a number from 1 up" in capsys.readouterr().err


def test_settings_are_written_into_the_spec_of_the_plan(folder: Path) -> None:
    """Compiling that spec without `--set` then gives the same program."""
    (folder / "p.relax").write_text(
        "param n = 5  # steps\nparam rate = 0.5\nrelax updates { every = n, rate = rate }\n"
    )
    assert status("compile", "p.relax", "--set", "n=2", "-o", "set") == 0
    text = (folder / "set" / "spec.relax").read_text()
    assert text == "param n = 2  # steps\nparam rate = 0.5\nrelax updates { every = n, rate = rate }\n"
    assert status("compile", "set/spec.relax", "-o", "again") == 0
    programs = [(folder / name / "program.relax").read_text() for name in ("set", "again")]
    assert programs[0] == programs[1] and "every 2" in programs[0]


def test_several_connections_need_a_known_network(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "s.relax").write_text("cluster { connections = auto }\nrelax gradients\n")
    assert status("compile", "s.relax", "-o", "plan") == 1
    assert "RX0443" in capsys.readouterr().err
    lossy = ["--network", "200Mbps, 25ms, 0.02%", "--workers", "2"]
    assert status("compile", "s.relax", *ON, *lossy, "-o", "plan") == 0
    assert decode((folder / "plan" / "manifest.json").read_bytes()).connections == 8
    assert status("explain", "s.relax", *ON, *lossy) == 0
    assert "with 8 TCP connections, long messages are 8 times as fast" in capsys.readouterr().out


def test_the_options_that_explain_names_let_the_next_forward_pass_wait_by_module(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status("explain", "local_sgd") == 0
    (promise,) = re.findall(r"with (.*) it overlaps with the next forward pass", capsys.readouterr().out)
    values = {"--sample": ON, "--network": NETWORK, "--workers": ["--workers", "2"]}
    named = [argument for option in re.findall(r"`(.*?)`", promise) for argument in values[option]]
    assert status("compile", "local_sgd", *named, "-o", "plan") == 0
    assert weight_readers(decode((folder / "plan" / "manifest.json").read_bytes()))["2.weight"] == "2"


def test_a_plan_keeps_the_bandwidth_of_its_network_for_the_window(folder: Path) -> None:
    assert status("compile", "allreduce", *ON, "--network", "40Gbps, 1ms", "--workers", "2", "-o", "plan") == 0
    assert decode((folder / "plan" / "manifest.json").read_bytes()).bandwidth == pytest.approx(40e9)
