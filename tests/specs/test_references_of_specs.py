"""Every spec on real workers against tests/specs/references/NAME.py, an independent implementation of its paper.

References run in plain torch in float64 and share no code with relaxc. They are given its random numbers, mixing
matrices and owners. Weights must agree to 1e-9 after each step.
"""

import ast
from pathlib import Path
from typing import Any

import pytest
from cases import pairs, some_of
from pool import Pool
from reference_runs import Weights, close, reference, simulated, steps_for, text_of, with_links
from references.harness.team import Setup, problem, rate, setup, start
from references.harness.variants import FIVE, UNEVEN, VARIANTS

from relaxc.base.resources import folder

REFERENCES = Path(__file__).with_name("references")
SPECS = sorted(path.stem for path in folder("specs").glob("*.relax"))
ASYNCHRONOUS = {"adpsgd", "async_average", "async_bytegrad", "swarm", "swarm_8bit"}
"""Results of these depend on timing. tests/compiler/reference/test_replay.py scripts it, and test_async_replay.py
uses records of real workers."""
KNOWN = sorted(path.stem for path in REFERENCES.glob("*.py") if path.stem != "asynchronous")

SYNCHRONOUS = [name for name in SPECS if name in KNOWN or name not in ASYNCHRONOUS]
COMMON = (
    "allreduce",
    "bf16",
    "four_bits",
    "three_bits",
    "two_bits",
    "delayed_sgd",
    "late_updates",
    "late_signs",
    "local_sgd",
    "diloco",
    "choco",
)
"""The recommended specs, and one spec of each other family. Each spec needs a library of kernels."""

# --- real workers


def train(rank: int, workers: int, spec: str, of: Setup, steps: int) -> list[list[Any]]:
    """Return the weights after each step."""
    import torch

    import relaxc

    model = torch.nn.ParameterList([start(number, shape) for number, shape in enumerate(of.shapes)])
    optimizer = torch.optim.SGD(model.parameters(), rate(0), momentum=of.momentum, weight_decay=of.decay)
    relaxed = relaxc.compile(spec, model=model).attach(model, optimizer)
    problems = [problem(rank, number, shape) for number, shape in enumerate(of.shapes)]
    made = []
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = rate(step)
        optimizer.zero_grad()
        sum(
            ((a * (w - b) ** 2).sum() / 2 for w, (a, b) in zip(model, problems, strict=True)), torch.tensor(0)
        ).backward()
        optimizer.step()
        model.state_dict()  # completes the weights
        made.append([weight.detach().clone().numpy() for weight in model])
    relaxed.detach()
    return made


# --- the tests


def same(pool: Pool, spec: str, of: Any, settings: dict[str, Any], workers: int) -> None:
    steps = steps_for(settings)
    close(pool.run(train, workers, spec, setup(of), steps), simulated(spec, of, settings, workers, steps))


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("name", "workers"),
    [
        *pairs(some_of(COMMON, "two_bits", "delayed_sgd", "late_updates", "diloco", "choco"), (2, 4)),
        *pairs(some_of(sorted({*SYNCHRONOUS} - {*COMMON})), (4,)),
        *pairs(some_of(sorted(FIVE), "dpsgd"), (5,)),
    ],
)
def test_a_spec_equals_its_reference(pool: Pool, name: str, workers: int) -> None:
    of = reference(name)
    same(pool, text_of(name), of, getattr(of, "SETTINGS", {}), workers)


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "workers"), [(name, n) for name, of in VARIANTS.items() for n in of.workers[::-1]])
def test_a_variant_equals_its_reference(pool: Pool, variant: str, workers: int, tmp_path: Path) -> None:
    this = VARIANTS[variant]
    spec = with_links(this.text, this.links, tmp_path)
    same(pool, spec, reference(this.of), this.settings, workers)


def test_specs_and_references_belong_together() -> None:
    for name in SYNCHRONOUS:
        assert name in KNOWN, f"write tests/specs/references/{name}.py: an implementation of the paper in plain torch"
    assert set(KNOWN) <= set(SPECS), f"references without a spec: {set(KNOWN) - set(SPECS)}"
    assert not ASYNCHRONOUS & set(KNOWN), (
        f"these specs have a reference, so remove them from ASYNCHRONOUS: {ASYNCHRONOUS & set(KNOWN)}"
    )


def test_no_reference_imports_relaxc() -> None:
    for path in REFERENCES.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [a.name for a in node.names] if isinstance(node, ast.Import) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            roots = {name.split(".")[0] for name in names}
            assert roots <= {
                "collections",
                "dataclasses",
                "functools",
                "math",
                "typing",
                "torch",
                "numpy",
                "references",
            }, path


# --- the tolerance is tight enough to tell similar algorithms apart


def test_a_rule_that_is_slightly_wrong_is_noticed() -> None:
    """dpsgd differs from its adapt-then-combine form."""
    one, other = (simulated("dpsgd", reference(name), {}, 3) for name in ("dpsgd", "dpsgd_atc"))
    assert apart(one, other) > 1e-3


def test_a_push_without_its_mass_gives_another_result(tmp_path: Path) -> None:
    text = with_links('relax with sgp { topology = arrows("LINKS") }', UNEVEN[4], tmp_path)
    one, other = simulated(text, reference("sgp"), {}, 4), simulated(text, reference("dpsgd_atc"), {}, 4)
    assert apart(one, other) > 1e-2


def apart(one: Weights, other: Weights) -> float:
    """The largest difference at the end, in the first parameter of the first worker."""
    return float((one[0][-1][0] - other[0][-1][0]).abs().max())


@pytest.mark.slow
@pytest.mark.parametrize("workers", VARIANTS["near"].workers)
def test_some_blocks_of_moniqua_exceed_its_range(workers: int) -> None:
    this, block = VARIANTS["near"], 512
    made = simulated(this.text, reference("moniqua"), this.settings, workers)
    far = set()
    for one, other in zip(made[0], made[1], strict=True):
        parts = (one[0] - other[0]).flatten().abs().split(block)
        far.add(tuple(bool(part.max() > 127 * this.settings["unit"]) for part in parts))
    assert any(any(blocks) and not all(blocks) for blocks in far)
    assert any(not any(blocks) for blocks in far)
