"""The table of measured efficiencies, specs/efficiency.json, and which of its entries describe a spec.

The efficiency of a plan is the number of steps that DistributedDataParallel needs for the same held-out loss, divided
by the steps taken. `make bench-quality` measures it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache

import msgspec

from relaxc.compiler.check.check import check
from relaxc.compiler.spec.spec import Spec, Use
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.compiler.syntax.parser import parse
from relaxc.resources import MissingResource, folder

DDP = "allreduce"
"""The spec that computes the same results as DistributedDataParallel."""
ALONE = "alone"
"""Stands for one worker with its own batch and no exchange."""
ACCUMULATION = "accumulation"
"""Stands for DDP that accumulates `batch_factor` batches for each step."""


@dataclass(frozen=True)
class Measurement:
    """The efficiency of one spec on one task."""

    spec: str
    """The name of a spec of the library, the text of a statement, or ALONE."""
    task: str
    steps: int
    workers: int
    data: str
    """Either "equal", or "divided" if each worker had another kind of data."""
    network: str
    """The emulated link, such as "20Mbps, 25ms". It is empty for loopback."""
    efficiency: float
    bytes: float
    """The bytes that were sent, as a share of DistributedDataParallel's."""
    seed: int = 0
    rate_factor: float = 1.0
    """The learning rate, as a multiple of the task's rate."""
    optimizer: str = ""
    """Empty for the task's optimizer."""
    batch_factor: int = 1


@dataclass(frozen=True)
class Table:
    """The content of specs/efficiency.json."""

    tasks: dict[str, str]
    """The description of each task."""
    measurements: tuple[Measurement, ...]

    def of(self, name: str) -> list[Measurement]:
        """Return all measurements of the spec with this name."""
        return [each for each in self.measurements if each.spec == name]

    def relative_to_ddp(self, measurement: Measurement) -> float:
        """Return the efficiency divided by DDP's efficiency with the same settings, or unchanged if DDP has none."""
        ddp = (m for m in self.of(DDP) if m == replace(measurement, spec=DDP, efficiency=m.efficiency, bytes=m.bytes))
        return measurement.efficiency / next((m.efficiency for m in ddp), 1.0)

    def ranges(self, name: str) -> dict[int, tuple[float, float]]:
        """Return the lowest and the highest efficiency of a spec for each number of workers that was measured."""
        values: dict[int, list[float]] = {}
        for each in self.of(name):
            values.setdefault(each.workers, []).append(min(self.relative_to_ddp(each), 1.0))
        return {workers: (min(found), max(found)) for workers, found in sorted(values.items())}

    def name_of(self, spec: Spec) -> str:
        """Return the measured spec with the same algorithms and arguments as `spec`, or "" if there is none."""
        names = dict.fromkeys(each.spec for each in self.measurements if each.spec not in (ALONE, ACCUMULATION))
        wanted = [(use.selector, _computation(use)) for use in spec.uses]
        same = (name for name in names if _computation_of(name) == wanted)
        return max(same, key=lambda name: len(self.of(name)), default="")


@cache
def shipped() -> Table:
    """Read the table that comes with the library. Raises MissingResource if the installation lacks it."""
    path = folder("specs") / "efficiency.json"
    if not path.is_file():
        raise MissingResource(f"the table of measured efficiencies, {path}, is missing: install relaxc again")
    return msgspec.json.decode(path.read_bytes(), type=Table)


def source_of(name: str) -> Source:
    """Return the text of a spec that the table names."""
    return Source(name, name) if " " in name else Source.read(folder("specs") / f"{name}.relax")


@cache
def _computation_of(name: str) -> list[object]:
    return [(use.selector, _computation(use)) for use in check(parse(source_of(name)), {}).uses]


def _computation(use: Use) -> object:
    """Return a value that is equal for statements that train alike. The route is ignored."""
    arguments = {a.name: a.value for a in use.arguments if a.kind != "route"}
    return use.definition.body, arguments, dict(use.names.params), dict(use.names.codecs)
