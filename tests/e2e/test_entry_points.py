"""Each spec of the library, and each combination of bare clauses, trains by each entry point.

The entry points are `relaxc run --spec`, the wrapper with a compiled folder, and `attach`. Each case runs until the
workers have learned from each other.
"""

import re
import runpy
from collections.abc import Sequence
from contextlib import nullcontext
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from cases import some_of
from folders import DDP_SCRIPTS
from forked_python import forked_python
from pool import Pool
from ports import free_port
from reference_runs import program_of
from torchrun import on_two_workers

import relaxc
from relaxc.cli.main import status
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.numerics.functions import Array
from relaxc.compiler.reference.replay import read_record, replay
from relaxc.compiler.spec import library
from relaxc.tools.simulate.replica import as_array
from relaxc.tools.simulate.simulation import Simulation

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


def with_attach(_rank: int, _workers: int, spec: str, folder: Path) -> tuple[int, list[Array]]:
    """Return the number of steps, and the weights."""
    script = runpy.run_path(str(SCRIPT))
    module = script["Model"]()
    optimizer = script["make_optimizer"](module)
    relaxed = (plan := relaxc.compile(spec)).attach(module, optimizer)
    with relaxed.record(folder) if plan.manifest.has_asynchronous_exchanges else nullcontext():
        script["train"](module, module, optimizer)
    result = relaxed.iterations, [as_array(weight).copy() for weight in module.parameters()]
    relaxed.detach()
    return result


def interpreted(spec: str, steps: int, folder: Path) -> list[list[Array]]:
    """Return each worker's weights in the interpreter. It takes the timing of asynchronous exchanges from `folder`."""
    script = runpy.run_path(str(SCRIPT))
    rows = torch.arange(script["SIZE"])
    task = relaxc.SimulationTask(
        model=script["Model"](), batches=lambda rank: [rows[rank::2]], loss=script["loss"], evaluate=lambda _: 0.0,
        optimizer=script["make_optimizer"],
    )  # fmt: skip
    program, simulation = program_of(spec), Simulation(task, 2, steps)
    if not any(folder.iterdir()):
        list(simulation.run(program))
        return [[rows[rank] for rows in simulation.weights] for rank in range(2)]

    def gradients(rank: int, _iteration: int, weights: Sequence[Array]) -> list[Array]:
        return simulation.replicas[rank].gradients(weights)

    initial, record = [rows[0] for rows in simulation.weights], read_record(folder, 2)
    runs = replay(
        program, simulation.parameters, 2, SEED, initial, lambda: simulation.optimizer, record, gradients, [steps] * 2
    )
    return [run[-1] for run in runs]


@pytest.mark.slow
@pytest.mark.parametrize("spec", SPECS)
def test_a_spec_trains_after_attach(spec: str, pool: Pool, tmp_path: Path) -> None:
    (steps, first), (_, second) = pool.run(with_attach, 2, spec, tmp_path)
    for found, wanted in zip((first, second), interpreted(spec, steps, tmp_path), strict=True):
        np.testing.assert_allclose(np.concatenate(found), np.concatenate(wanted), atol=1e-5)


def without_exchange(_rank: int, _workers: int) -> None:
    script = runpy.run_path(str(SCRIPT))
    module = script["Model"]()
    with pytest.raises(AssertionError, match="the errors for the data of other workers"):
        script["train"](module, module, script["make_optimizer"](module), max_steps=200)


@pytest.mark.slow
def test_the_script_fails_without_an_exchange(pool: Pool) -> None:
    pool.run(without_exchange, 2)
