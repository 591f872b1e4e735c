"""Each wait between streams is needed, and the stand-in notices if it is missing."""

from __future__ import annotations

from typing import Any, NamedTuple

import gpu
import loops
import pytest
import torch
from pool import Pool
from wait_removal import Wait, count_in_source_of_runtime, removed, waits_of_python, waits_of_runtime

from relaxc.build.runtime_library import build_runtime

pytestmark = gpu.only_stand_in


class Run(NamedTuple):
    """One worker sends nothing through the host, so its host never waits, and no such wait hides a race."""

    workers: int
    spec: str
    options: dict[str, Any]


RUNS = [
    *(Run(1, gpu.FAMILIES[family], {}) for family in ("compressed", "delayed", "diloco")),
    Run(2, gpu.FAMILIES["compressed"], {"offload": True}),
    *(Run(2, gpu.FAMILIES[family], {}) for family in ("delayed", "diloco", "gossip", "asynchronous")),
    *(Run(2, gpu.FAMILIES[family], {"transport": "nccl"}) for family in ("delayed", "diloco")),
]


def train(rank: int, _workers: int, spec: str, options: dict[str, Any], wait: Wait | None) -> set[int]:
    """Return the places of the waits that were reached."""
    device = gpu.use_device(rank)
    model, data = loops.mlp().to(device), tuple(part.to(device) for part in loops.batch(rank, 0))
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer, timeout=120, **options)
    with removed(wait) as reached:
        for iteration in range(8):
            loops.loss(model, data).backward()
            optimizer.step()
            optimizer.zero_grad()
            if iteration == 5:
                relaxed.load_state_dict(relaxed.state_dict())
        relaxed.detach()
    torch.cuda.synchronize()
    return reached


@pytest.mark.timeout(900)
def test_removing_any_wait_between_streams_gives_a_race(pool: Pool) -> None:
    waits = waits_of_runtime(build_runtime())
    assert len(waits) == count_in_source_of_runtime(), "the runtime must be built with -O0: leave CXX unset"
    reached = [set().union(*pool.run(train, *run, None, timeout=250)) for run in RUNS]
    assert not gpu.take_reports()

    def gives_race(wait: Wait, run: Run) -> bool:
        pool.run(train, *run, wait)
        return any(report.startswith("race") for report in gpu.take_reports())

    unnoticed = []
    for wait in waits + waits_of_python():
        runs = [run for run, places in zip(RUNS, reached, strict=True) if wait.path or wait.place in places]
        first = next((run for run in runs if gives_race(wait, run)), None)
        print(f"{wait.name}: reached by {len(runs)} runs; a race in {first}")
        if first is None:
            unnoticed.append(wait.name)
    assert not unnoticed, "delete these waits, or add a run that needs them"
