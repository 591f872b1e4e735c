"""The checkpoints and plans that each release has written still open. tests/support/stored_runs.py writes them."""

import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from os import environ
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import stored_runs
import torch
from folders import ROOT
from log_lines import logged
from pool import Pool
from same_members import same_members
from stored_runs import EDGE_FILES, MORE, NOT_REPEATABLE, PLANS, RETUNED, SAVED, SPECS, WORKERS, Training, read

import relaxc
from relaxc.cli.main import status
from relaxc.compiler import pipeline
from relaxc.elastic import agreement
from relaxc.plan.equilibration import PERIOD
from relaxc.plan.message_layout import chunk_ranges

STORED = Path(__file__).with_name("stored")
RELEASES = sorted(folder.name for folder in STORED.iterdir())


@contextmanager
def resumed(rank: int, workers: int, file: Path, name: str, way: str) -> Iterator[tuple[Training, list[str]]]:
    """Yield a training that has loaded the file, and its log."""
    saved, training = read(file)[rank], Training(file.name.partition(".")[0])
    training.model.load_state_dict(saved["model"])
    if way in ("optimizer", "member"):
        training.optimizer.load_state_dict(saved["optimizer"])
    with ExitStack() as stack:
        lines, options = stack.enter_context(logged()), {}
        if way == "member":
            stack.enter_context(patch.object(agreement, "RETURN_TIME", 0))
            options["membership"] = stack.enter_context(same_members(workers))
        training.attach(SPECS[name], way == "exchange", **options)
        torch.distributed.barrier()  # A member would skip the steps that another one makes during its state transfer.
        if way in ("state_dict", "exchange"):
            training.model.load_state_dict(saved["model"])  # attach has given all ranks the weights of rank 0
            training.relaxed.load_state_dict(saved["relaxed"])
        else:
            assert training.relaxed.iterations == SAVED
        yield training, lines
        training.end()


def resume(rank: int, workers: int, file: Path, name: str, way: str) -> tuple[dict[str, Any], torch.Tensor, str]:
    """Return the plan's state right after the load, the weights MORE steps later, and the log."""
    with resumed(rank, workers, file, name, way) as (training, lines):
        return training.relaxed.state_dict(), training.train(range(SAVED, SAVED + MORE), rank), "\n".join(lines)


def values_of(state: dict[str, Any], kinds: tuple[str, ...]) -> dict[str, Any]:
    return {key: torch.as_tensor(value).tolist() for key, value in state.items() if key.startswith(kinds)}


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize(
    ("name", "way"), [*((name, way) for name in SPECS for way in ("optimizer", "state_dict")), ("two_bits", "exchange")]
)
def test_a_stored_run_resumes(pool: Pool, release: str, name: str, way: str) -> None:
    file = STORED / release / f"{'exchange' if way == 'exchange' else name}.pt.xz"
    results = pool.run(resume, WORKERS[name], file, name, way)
    for saved, (state, later, log) in zip(read(file), results, strict=True):
        assert "anew" not in log
        kinds = "residual/", "owner/", "state/", "saved/", "buffer/", "codec/", "weight/"
        assert values_of(state, kinds) == values_of(saved["relaxed"], kinds)
        if name not in NOT_REPEATABLE | RETUNED.get(release, set()):
            assert torch.equal(later, saved["later"])


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", ["compressed", "delayed", "diloco", "two_bits", "late_updates", "low_rank"])
def test_an_elastic_run_resumes_from_a_stored_run(pool: Pool, release: str, name: str) -> None:
    """The ranks may change, and a member drops its exchanges in flight. So only replicated states are compared."""
    file = STORED / release / f"{name}.pt.xz"
    results = pool.run(resume, WORKERS[name], file, name, "member")
    logs = "\n".join(log for _, _, log in results)
    assert f"the run continues from step {SAVED}" in logs and "anew" not in logs
    shared = values_of(read(file)[0]["optimizer"]["relaxc"]["state"]["shared"], ("state/",))
    for state, _, _ in results:
        assert shared.items() <= {key.rpartition("/")[0]: v for key, v in values_of(state, ("state/",)).items()}.items()


@pytest.mark.parametrize("way", ["optimizer", "state_dict"])
def test_a_run_of_0_12_0_with_large_weights_resumes(pool: Pool, way: str) -> None:
    saved = read(file := STORED / "0.12.0" / "large_weights.pt.xz")
    assert saved[0]["model"]["square.bias"].max() > 5000
    for each, (_, later, log) in zip(saved, pool.run(resume, len(saved), file, "late_updates", way), strict=True):
        assert "anew" not in log and torch.equal(later, each["later"])


@pytest.mark.parametrize("way", ["optimizer", "state_dict", "member"])
def test_the_scales_of_0_10_0_stay_and_the_missing_ones_are_measured(pool: Pool, way: str) -> None:
    """That release has scaled both sides of `square`, the 3 rows of `thin`, and nothing of the embedding `table`."""
    file = STORED / "0.10.0" / "two_bits.pt.xz"
    saved = read(file)[0]["optimizer"]["relaxc"]["state"]["shared"]
    for before, after in pool.run(scales_after_resume, WORKERS["two_bits"], file, way):
        assert before["square"] == saved["scales/grad/square.weight"].view(2, -1)[0].tolist()
        assert before["thin"] == [*saved["scales/grad/thin.weight"][:3].tolist(), *[0] * 16] and before["thin"][0]
        assert not any(before["table"]) and after["table"][0]


def scales_after_resume(rank: int, workers: int, file: Path, way: str) -> list[dict[str, list[int]]]:
    """Return the exponents of the scales after the load, and after the next measurement."""
    with resumed(rank, workers, file, "two_bits", way) as (training, _):
        states = [training.relaxed.state_dict()]
        training.train(range(SAVED, SAVED + PERIOD), rank)
        states.append(training.relaxed.state_dict())
    found = [{key: v.view(2, -1)[0].tolist() for key, v in each.items() if "scales/" in key} for each in states]
    return [{re.split("[/.]", key)[2]: value for key, value in each.items()} for each in found]


STACKS = {"stack": [(3, 16, 16)] * 2, "grid": [(1, 1, 9216), (4, 48, 48)], "grids": [(1, 2, 4608), (1, 256, 36)]}
"""The matrices, rows and columns of the parameters of `Shapes`: up to 0.11.0, and today."""


def unscaled_residuals(states: list[dict[str, Any]], name: str, stack: tuple[int, ...]) -> torch.Tensor:
    """Return what error feedback has yet to add to the means of a parameter whose scales belong to this `stack`."""
    values = {key: value for state in states for key, value in state.items()}
    own, of_owners = ([values.get(f"{kind}/grad/{name}/rank{r}") for r in range(3)] for kind in ("residual", "owner"))
    index, layout = list(STACKS).index(name), relaxc.compile("two_bits").manifest.exchanges[-1].codec.layout
    total = sum(each.float() for each in own) / 3
    for (first, end), part in zip(chunk_ranges(index, len(total), layout, 3), of_owners, strict=True):
        total[first:end] += 0 if part is None else part
    exponents = values[f"scales/grad/{name}/rank0"].view(2, stack[0], -1)[0].float()
    if exponents.shape[1] < stack[1] + stack[2]:  # 0.10.0 has scaled only the rows of a thin matrix.
        exponents = torch.nn.functional.pad(exponents, (0, stack[2]))
    return total.view(stack) / 2 ** (exponents[:, : stack[1], None] + exponents[:, None, stack[1] :])


@pytest.mark.parametrize("release", ["0.10.0", "0.11.0"])
@pytest.mark.parametrize("way", ["optimizer", "state_dict", "member"])
def test_a_stack_and_a_grid_resume_with_their_residuals(pool: Pool, release: str, way: str) -> None:
    """These releases take a grid for `flatten(1)`, so its residuals must lose the scales that no longer exist."""
    saved = read(file := STORED / release / "shapes.pt.xz")
    states, later, logs = zip(*pool.run(resume, WORKERS["two_bits"], file, "two_bits", way), strict=True)
    assert "anew" not in "".join(logs)
    for name, (earlier, present) in STACKS.items() if way != "member" else ():  # The members may change their ranks.
        expected = unscaled_residuals([each["relaxed"] for each in saved], name, earlier)
        assert expected.any()
        torch.testing.assert_close(unscaled_residuals(states, name, present).flatten(), expected.flatten())
    is_weak = torch.cat([(torch.arange(p.numel()) // p.shape[-1] % 2 == 1) for p in stored_runs.Shapes().parameters()])
    assert later[0][is_weak].norm() < 1.5 * saved[0]["later"][is_weak].norm(), "no scaled residual reaches a weak row"


@pytest.fixture(params=RELEASES)
def plans(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Unpack the plans of a release into the working directory, beside edge files with other graphs."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open(STORED / request.param / "plans.tar.xz") as archive:
        archive.extractall(filter="data")
    for name in EDGE_FILES:
        Path(name).write_text("0 1\n")
    return tmp_path


def files_in(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.mark.parametrize("name", SPECS)
def test_a_stored_plan_opens_and_stays_as_it_is(plans: Path, name: str) -> None:
    before = files_in(plans / name)
    manifest = relaxc.load(name).manifest
    assert manifest.hash == relaxc.compile((plans / name / "spec.relax").read_text()).manifest.hash
    assert manifest.spec == (name if name == SPECS[name] else "<text>")
    assert status(["run", "--spec", f"./{name}", "--", "true"]) == 0
    assert files_in(plans / name) == before


@pytest.mark.parametrize("name", sorted(PLANS.keys() - SPECS.keys()))
def test_a_stored_plan_keeps_its_graphs(plans: Path, name: str) -> None:
    for plan in relaxc.load(plans / name), relaxc.compile(plans / name):
        graphs = [exchange.topology[1] for exchange in plan.manifest.exchanges]
        assert graphs == list(EDGE_FILES.values())[: 1 + (name == "two_graphs")]


def test_a_stored_plan_keeps_arrows_whose_header_is_now_refused(tmp_path: Path) -> None:
    (tmp_path / "links.csv").write_text("receiver,sender\n0,1\n1,2\n2,0\n")
    (tmp_path / "ring.relax").write_text('relax weights { topology = arrows("links.csv") }')
    with patch("relaxc.plan.topology.edge_files._check_header"):  # as in release 0.11.0
        assert status(["compile", str(tmp_path / "ring.relax"), "-o", str(tmp_path / "plan")]) == 0
    (exchange,) = relaxc.compile(tmp_path / "plan").manifest.exchanges
    assert exchange.topology[1] == [[0, 1], [1, 2], [2, 0]]


def test_each_stored_spec_is_still_accepted(plans: Path) -> None:
    files = sorted(plans.glob("library/*.relax"))
    assert len(files) > 50
    for file in files:
        assert pipeline.to_spec(pipeline.read_spec(file), {}).uses


@pytest.mark.slow
def test_the_next_release_opens_all_of_this(tmp_path: Path) -> None:
    """The copy has another version, another plan format, other kernels and a retuned `two_bits`."""
    for folder in "relaxc", "grammar", "codegen", "runtime", "specs", "docs", "tests/support", "tests/promises":
        shutil.copytree(ROOT / folder, tmp_path / folder)
    for file in "pyproject.toml", "tests/conftest.py":
        shutil.copy(ROOT / file, tmp_path / file)
    subprocess.run([sys.executable, stored_runs.__file__, tmp_path / "tests/promises/stored/current"], check=True)
    for file, old, new in [
        ("relaxc/version.py", r'__version__ = "', '__version__ = "9'),
        ("relaxc/plan/manifest.py", r"\nFORMAT = ", "\nFORMAT = 9"),
        ("codegen/kernels.cpp.j2", r"#include", "// another comment\n#include"),
        ("specs/two_bits.relax", r"fitted\(2.5\)", "fitted(2.25)"),
        ("tests/promises/test_stored_data.py", r"set\(\)\):", '{"two_bits"}):'),
    ]:
        text, count = re.subn(old, new, (tmp_path / file).read_text(), count=1)
        assert count == 1, file
        (tmp_path / file).write_text(text)
    command = [sys.executable, "-m", "pytest", "-x", "tests/promises/test_stored_data.py", "-m", "not slow"]
    subprocess.run(command, check=True, cwd=tmp_path, env=environ | {"PYTHONPATH": str(tmp_path)})
