"""The claims of the README and of the table of plans are true. test_docs.py runs the code blocks of both pages."""

import re
import tomllib
from pathlib import Path

import pytest
import torch
from cases import one_in
from folders import ROOT
from pool import Pool

import relaxc
from relaxc.base.torch_compat.versions import OLDEST_TORCH
from relaxc.cli.main import status
from relaxc.plan.schedule.transport import nccl_drawback, nccl_unsupported_reason
from relaxc.predict import ranking
from relaxc.predict.cost_model import CANDIDATES

README = (ROOT / "README.md").read_text()
GUIDE = (ROOT / "docs" / "how-to" / "choose-a-spec.md").read_text()
ROW = re.compile(r"^\| `(?P<spec>\w+)` \| (?P<percent>[\d.]+)&nbsp;% \|.*\| (?P<memory>[\d.]+) \|$", re.MULTILINE)
RECOMMENDED = {row["spec"]: row for row in ROW.finditer(GUIDE)}
WORKERS = 4
STEPS = 128
"""A multiple of the period of each recommended spec."""


def test_the_table_of_recommended_specs_is_found() -> None:
    assert set(RECOMMENDED) >= set(ranking.RECOMMENDED)


@pytest.mark.parametrize("spec", one_in(3, RECOMMENDED))
def test_explain_gives_the_delay_and_the_memory_of_a_recommended_spec(
    spec: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status(["explain", spec, "--workers", str(WORKERS)]) == 0
    text, row = capsys.readouterr().out, RECOMMENDED[spec]
    assert max(map(int, re.findall(r"staleness: (\d+)", text))) == (1 if spec.startswith("late_") else 0)
    assert re.search(rf"^ +{WORKERS} .* {row['memory']}$", text.partition("GPU memory")[2], re.MULTILINE), text


def percent_of_ddp(_rank: int, workers: int, spec: str) -> float:
    """Train, and return the bytes of the exchanges as a percentage of the bytes of DDP's all-reduce.

    The guide's figures are for GPT-2, so the embedding has about the same fraction of the parameters as in that model.
    """
    model = torch.nn.Sequential(
        torch.nn.Embedding(480, 256), *(torch.nn.Linear(256, 256, bias=False) for _ in range(4))
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    relaxed = relaxc.compile(spec).attach(model, optimizer)
    for _ in range(STEPS):
        model(torch.randint(480, (2,))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    stats = relaxed.stats()
    of_ddp = STEPS * 2 * (workers - 1) / workers * sum(weight.nbytes for weight in model.parameters())
    return 100 * (stats["bytes_sent"] - stats["control_bytes"]) / of_ddp


@pytest.mark.optimized
@pytest.mark.slow
@pytest.mark.parametrize("spec", [s for s in ranking.RECOMMENDED if s != "low_rank"])  # Its bytes depend on the shapes.
def test_workers_send_the_bytes_of_a_recommended_spec(spec: str, pool: Pool) -> None:
    percent = float(RECOMMENDED[spec]["percent"])
    assert pool.run(percent_of_ddp, WORKERS, spec) == pytest.approx([percent] * WORKERS, rel=0.05)


def test_the_readme_shows_the_swarm_sgd_of_the_library() -> None:
    lines = (ROOT / "specs" / "swarm.relax").read_text().splitlines(keepends=True)
    assert "".join(line for line in lines if not line.startswith("#")) in README


def test_compile_writes_kernels_in_cpp_and_cuda_and_a_manifest(tmp_path: Path) -> None:
    assert status(["compile", "four_bits", "-o", str(tmp_path / "plan")]) == 0
    assert {"kernels.cpp", "kernels.cu", "manifest.json"} <= {path.name for path in (tmp_path / "plan").iterdir()}
    assert "__global__" in (tmp_path / "plan" / "kernels.cu").read_text()


def test_the_readme_shows_what_the_compiler_prints(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec, output = (re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)[0] for language in ("relax", "text"))
    assert status(["compile", spec, "-o", str(tmp_path / "plan")]) == 0
    summary, algorithm = output.split("...\n")
    assert set(summary.splitlines()) <= set(map(str.strip, capsys.readouterr().out.splitlines()))
    assert status(["explain", spec]) == 0
    assert f"\n\n{algorithm}\n" in capsys.readouterr().out


def test_the_readme_recommends_what_relaxc_specs_recommends() -> None:
    named = re.findall(r"^\| `--spec (\w+)` \|", README, re.MULTILINE)
    assert (*(plan.spec for plan in CANDIDATES), *named) == ranking.RECOMMENDED


def test_the_versions_are_the_required_ones() -> None:
    python = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"].removeprefix(">=")
    assert "Python {} or newer and PyTorch {}.{} or newer".format(python, *OLDEST_TORCH) in README


def test_the_commands_of_the_set_up_exist_and_ci_runs_the_tests() -> None:
    targets = re.findall(r"^make (\S+)", README, re.MULTILINE)
    assert targets == ["demo", "test"] and all(f"\n{name}:" in (ROOT / "Makefile").read_text() for name in targets)
    if not (ROOT / ".ci").is_dir():
        pytest.skip("needs a checkout")
    script = (ROOT / ".ci" / "run").read_text()
    assert "\nmake smoke test" in script


@pytest.mark.parametrize("spec", [*(plan.spec for plan in CANDIDATES), "late_updates"])
def test_the_default_uses_nccl_at_a_low_latency_and_a_spec_with_a_delay_uses_gloo(spec: str) -> None:
    manifest = ranking.manifest_of(spec)
    assert not nccl_unsupported_reason(manifest) and nccl_drawback(manifest, hosts=2, delay=0.025)
    assert bool(nccl_drawback(manifest, hosts=2, delay=0.0002)) == (spec == "late_updates")
