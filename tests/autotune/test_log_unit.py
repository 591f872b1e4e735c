"""In all lines of the log, a step is an optimizer step, however the script accumulates gradients."""

import re
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import loops
import pytest
from autotuning import FAST_LINK, SLOW, SLOW_LINK
from families import FAMILIES
from pool import Pool
from simulated_link import simulated_link

import relaxc
from relaxc.autotune.summary import describe
from relaxc.comm.failure_detector import Answer, History, own_socket
from relaxc.integrations.ddp.wrapper import model_of

STEPS = 16
AUTOMATIC = ""


def train(rank: int, _workers: int, hosts: str, family: str, passes: int, no_sync: bool, wait: float) -> Any:
    """Return the log lines, `ddp_bytes / torch_bytes`, and the status text of an awaited peer."""
    with simulated_link(hosts, wait) as link, patch("relaxc.worker.metrics.LOG_INTERVAL", 1):
        model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(FAMILIES[family]) if family else None)
        optimizer = loops.sgd(model, lr=0.001)
        for step in range(STEPS):
            for number in range(1, passes + 1):
                with model.no_sync() if no_sync and number < passes else nullcontext():
                    loops.backward(model, rank, step)
            optimizer.step()
            optimizer.zero_grad()
        watcher = model_of(model).hook.watcher
        (summary := (watcher.observer if family else watcher.autotuner).summary).update()
        ratio = model.relaxed.stats()["ddp_bytes"] / summary.as_record().torch_bytes
        awaited_peer = History(Answer(iteration=0, idle=0, waits=True)).describe(own_socket().process)
        model.detach()
    return [*link.lines, *describe(summary.as_record())], ratio, awaited_peer


@pytest.mark.parametrize("passes", [2, 8])  # With 8, the plan's trial begins before the first optimizer step.
def test_automatic_mode_never_calls_a_micro_batch_a_step(pool: Pool, passes: int) -> None:
    (*lines, advice), _, awaited_peer = pool.run(train, 2, "ab", AUTOMATIC, passes, False, SLOW_LINK)[0]
    log = "\n".join(lines)
    assert re.match(r"micro-batch \d+: a micro-batch takes .* switches to four_bits", log), log
    assert "keeps four_bits: a micro-batch takes" in log and f"\niteration {STEPS * passes}: waited" in log
    assert f"{STEPS * passes} micro-batches have sent" in log
    assert not re.search(r"(?m)^steps? |(a|per) step", log), log
    assert advice.startswith(f"the optimizer has stepped after {STEPS} of these {STEPS * passes} micro-batches")
    assert awaited_peer == "in iteration 1, waits too"


def test_a_run_that_stays_with_ddp_times_micro_batches_too(pool: Pool) -> None:
    lines, *_ = pool.run(train, 2, "ab", AUTOMATIC, 4, False, FAST_LINK)[0]
    assert lines[0] == "a micro-batch takes 105 ms and waits 5 ms for the network, so the run stays with torch's DDP"


def cases(*families: str) -> list[Any]:
    return [("ab", families[0]), *(pytest.param("aabb", family, marks=SLOW) for family in families)]


@pytest.mark.parametrize(("hosts", "family"), cases(AUTOMATIC, *FAMILIES))
def test_with_no_sync_no_line_counts_micro_batches(pool: Pool, hosts: str, family: str) -> None:
    lines, _, awaited_peer = pool.run(train, len(hosts), hosts, family, 4, True, SLOW_LINK)[0]
    log = "\n".join([*lines, awaited_peer])
    unit_of_plan = "iteration" if family == AUTOMATIC else "step"
    assert f"\n{unit_of_plan} {STEPS}: waited" in log and re.search(rf"\nsteps \d+ to {STEPS}: ", log), log
    assert "micro-batch" not in log


@pytest.mark.parametrize(("hosts", "family"), cases(*(family for family in FAMILIES if family != "delayed")))
def test_without_no_sync_the_units_differ_but_ddp_bytes_agree(pool: Pool, hosts: str, family: str) -> None:
    """The delayed spec refuses such a loop (RX0615)."""
    lines, ratio_of_ddp_bytes, _ = pool.run(train, len(hosts), hosts, family, 4, False, SLOW_LINK)[0]
    log = "\n".join(lines)
    assert re.findall(r"(.*): waited", log)[-1] == f"step {STEPS}" and f"\nmicro-batches 1 to {4 * STEPS}: " in log, log
    assert ratio_of_ddp_bytes == pytest.approx(1)


@pytest.mark.parametrize(("family", "is_advised"), [("compressed", True), ("local", False), ("streaming", False)])
def test_no_sync_is_advised_only_if_it_saves_exchanges(pool: Pool, family: str, is_advised: bool) -> None:
    lines, *_ = pool.run(train, 2, "ab", family, 2, False, SLOW_LINK)[0]
    assert any("no_sync()" in line for line in lines) == is_advised
