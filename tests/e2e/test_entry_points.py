"""Each spec of the library, and each combination of bare clauses, trains by each entry point.

The entry points are `relaxc run --spec`, the wrapper with a compiled folder, and `attach`. Each case runs until the
workers have learned from each other.
"""

from __future__ import annotations

import re
import runpy
from itertools import product
from pathlib import Path

import pytest
from cases import some_of
from folders import DDP_SCRIPTS
from forked_python import forked_python
from pool import Pool
from ports import free_port
from torchrun import on_two_workers

import relaxc
from relaxc.cli.main import status
from relaxc.compiler.spec import library

SCRIPT = DDP_SCRIPTS / "until_exchange.py"
TOPOLOGIES = ["", *(f"topology={name}, " for name in ("ring", "random_pairs", "shift_one", "one_peer_exponential"))]
LINES = [
    f"compress={codec}, {topology}delay={delay}"
    for codec, topology, delay in product(("8bit", "4bit", "none"), TOPOLOGIES, (0, 2, "async"))
]
SPECS = [*library.specs(), *LINES]


# --- relaxc run


def check_command(spec: str, command: list[str], capfd: pytest.CaptureFixture[str]) -> None:
    code = status(["run", "--spec", spec, "--", *command])
    output = "".join(capfd.readouterr())
    assert code == 0 and output.count("has learned from the other workers") == 2, output
    # Without the spec, DDP would train the script just as well.
    assert not re.search("no effect|no process|torch's DDP|Traceback", output), output


def test_an_asynchronous_line_trains_under_torchrun(capfd: pytest.CaptureFixture[str]) -> None:
    torchrun = [*forked_python(), "-m", "torch.distributed.run", f"--master-port={free_port()}", "--nproc-per-node=2"]
    check_command("compress=8bit, topology=ring, delay=async", [*torchrun, str(SCRIPT)], capfd)


@pytest.mark.slow
@pytest.mark.parametrize("spec", SPECS)
def test_a_spec_trains_by_the_command(spec: str, capfd: pytest.CaptureFixture[str]) -> None:
    check_command(spec, on_two_workers(SCRIPT), capfd)


# --- in the script


def with_wrapper(_rank: int, _workers: int, folder: str) -> None:
    script = runpy.run_path(str(SCRIPT))
    module = script["Model"]()
    model = relaxc.DistributedDataParallel(module, spec=folder)
    script["train"](model, module, script["make_optimizer"](module))
    assert model.is_attached
    model.detach()


@pytest.mark.parametrize("spec", some_of(SPECS, "bytegrad", "swarm"))
def test_a_compiled_folder_trains_in_the_wrapper(spec: str, pool: Pool, tmp_path: Path) -> None:
    assert status(["compile", spec, "-o", str(tmp_path / "plan")]) == 0
    pool.run(with_wrapper, 2, str(tmp_path / "plan"))


def with_attach(_rank: int, _workers: int, spec: str) -> None:
    script = runpy.run_path(str(SCRIPT))
    module = script["Model"]()
    optimizer = script["make_optimizer"](module)
    relaxed = relaxc.compile(spec).attach(module, optimizer)
    script["train"](module, module, optimizer)
    relaxed.detach()


@pytest.mark.slow
@pytest.mark.parametrize("spec", SPECS)
def test_a_spec_trains_after_attach(spec: str, pool: Pool) -> None:
    pool.run(with_attach, 2, spec)


def without_exchange(_rank: int, _workers: int) -> None:
    script = runpy.run_path(str(SCRIPT))
    module = script["Model"]()
    with pytest.raises(AssertionError, match="the errors for the data of other workers"):
        script["train"](module, module, script["make_optimizer"](module), max_steps=200)


@pytest.mark.slow
def test_the_script_fails_without_an_exchange(pool: Pool) -> None:
    pool.run(without_exchange, 2)
