"""The summary names a collective of the script that waits behind a plan's messages. Only the tests move the clock."""

from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from log_lines import logged
from pool import Pool
from pretended_hosts import on_host
from torch.distributed import all_reduce, broadcast
from waiting import repeat_until_all

import relaxc
from relaxc.autotune import observer, summary, timer
from relaxc.compiler import pipeline
from relaxc.integrations.ddp.wrapper import model_of

TRANSFER = 0.5


def log_loss() -> None:
    all_reduce(torch.ones(1))


def share_flag() -> None:
    broadcast(torch.ones(1), 0)


def gather_metrics() -> None:
    for _ in range(2):
        dist.all_gather_into_tensor(torch.ones(2), torch.ones(1))  # It calls another collective.
    all_reduce(torch.ones(1))


def with_collective(rank: int, _workers: int, call: str, computing: float, spec: str = "late_signs") -> list[str]:
    """Each exchange takes TRANSFER. The source of a broadcast waits for it in the plan, and not in the call."""
    now, waited, sending, is_blocked = [0.0], [0.0], [0.0], [False]
    is_source = call == "share_flag" and rank == 0

    def wait_in_call(_group: object) -> bool:
        now[0] += TRANSFER * is_blocked[0]
        return False

    def step() -> None:
        now[0] += computing + TRANSFER * is_source
        waited[0] += TRANSFER * is_source
        sending[0] += TRANSFER
        loops.step(model, optimizer, rank, 0)
        is_blocked[0] = not is_source
        globals()[call]()
        is_blocked[0] = False

    with (
        on_host("ab", rank),
        patch.dict(observer._observers, clear=True),
        patch.object(summary, "_written_summaries"),
        patch.object(timer.StepTimer, "_mark", lambda _: now[0]),
        patch.object(timer, "_engine_seconds", lambda _: (waited[0], sending[0])),
        patch.object(dist.distributed_c10d, "_rank_not_in_group", wait_in_call),
    ):
        model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(spec), advise=False)
        optimizer = loops.sgd(model, lr=0.001)
        for _ in range(40):
            step()
        run = model_of(model).hook.watcher.observer.summary
        repeat_until_all(step, lambda: rank or run.as_record().plans[0].bottleneck)
        with logged() as lines:
            summary._write([run])
        model.detach()
    return lines


@pytest.mark.parametrize(("call", "name"), [("log_loss", "all_reduce"), ("share_flag", "broadcast")])
def test_the_summary_names_the_collective_its_cost_the_remedy_and_a_period(pool: Pool, call: str, name: str) -> None:
    log = "\n".join(pool.run(with_collective, 2, call, 0.25)[0])
    place = f"{name} at test_script_collectives.py:{globals()[call].__code__.co_firstlineno + 1}"
    assert "750 ms per step, limited by the script's collectives: it waits 500 ms for the network and 0 for" in log
    assert f"waits for the link in 1 collective call per step, for 500 ms per step: {place}. Make fewer such" in log
    assert "`--set period=" in log and "straggler" not in log and "doctor" not in log and "keeps this call" not in log


def test_the_summary_adds_up_the_calls_of_a_file(pool: Pool) -> None:
    log = "\n".join(pool.run(with_collective, 2, "gather_metrics", 0.25)[0])
    assert "in 3 collective calls per step, for 1.5 s per step: all_gather_into_tensor at test_script_coll" in log
    assert log.count("test_script_collectives.py") == 1 and "(2 places in this file)" in log


def test_a_period_that_only_the_collective_needs_is_advised_as_such(pool: Pool) -> None:
    assert "if the script keeps this call, `--set period=" in pool.run(with_collective, 2, "log_loss", 0.5)[0][-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "is_advised"), [({"period": "5"}, True), ({"compress": "8bit"}, False), ({"boost": "1"}, False)]
)
def test_a_period_is_advised_only_for_the_measured_spec(pool: Pool, settings: dict[str, str], is_advised: bool) -> None:
    """The text is what a host compiles if it lacks the plan of `relaxc run`."""
    text = pipeline.to_spec(pipeline.read_spec("late_signs"), settings).text
    assert ("`--set period=" in pool.run(with_collective, 2, "log_loss", 0.25, text)[0][-1]) == is_advised


def with_compiled_collectives(rank: int, workers: int) -> None:
    def broken(x: torch.Tensor) -> torch.Tensor:
        dist.barrier()  # The graph breaks here.
        return whole(x)

    def whole(x: torch.Tensor) -> torch.Tensor:
        all_reduce(y := x + 1)
        return 2 * y

    model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan("four_bits"))
    loops.step(model, loops.sgd(model), rank, 0)
    for function in (torch.compile(whole, backend="eager", fullgraph=True), torch.compile(broken, backend="eager")):
        assert function(torch.ones(1)).item() == 4 * workers
    model.detach()


@pytest.mark.slow
def test_an_observed_collective_can_be_compiled(pool: Pool) -> None:
    pool.run(with_compiled_collectives, 2)
