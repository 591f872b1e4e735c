"""The choice between NCCL and Gloo from the votes of the workers. tests/gpu/ runs both transports."""

import pytest
from cases import one_in

import relaxc
from relaxc.comm.transport import Vote, check_transport, choose_transport
from relaxc.errors import ExchangeError
from relaxc.plan.schedule.transport import nccl_unsupported_reason

AUTO, NCCL, GLOO = Vote("auto"), Vote("nccl"), Vote("gloo")
FAR, OFFLOADED = Vote("auto", drawback="the link is long"), Vote("auto", "the plan is offloaded")


@pytest.mark.parametrize(
    ("votes", "choice"),
    [
        ([AUTO, AUTO], "NCCL, since the process group has it and the link has a low latency"),
        ([FAR, FAR], "Gloo, since the link is long"),
        ([AUTO, FAR, AUTO], "Gloo, since the link is long on rank 1"),
        ([FAR, OFFLOADED], "Gloo, since the plan is offloaded on rank 1"),
        ([AUTO, GLOO], 'Gloo, since attach got transport="gloo" on rank 1'),
        ([NCCL, FAR], 'NCCL, since attach got transport="nccl"'),
        ([NCCL], "Gloo, since there is one worker"),
    ],
)
def test_one_objection_decides_for_all_workers(votes: list[Vote], choice: str) -> None:
    assert str(choose_transport(votes)) == choice


@pytest.mark.parametrize("other", [OFFLOADED, GLOO])
def test_nccl_is_refused_if_any_worker_cannot_use_it(other: Vote) -> None:
    with pytest.raises(ExchangeError, match=r"RX0625: NCCL can't carry the exchanges, since .* on rank 1"):
        choose_transport([NCCL, other])


def test_the_argument_is_checked_before_a_worker_joins() -> None:
    with pytest.raises(ExchangeError, match="RX0607: transport = 'mpi'"):
        check_transport("mpi", is_fault_tolerant=False)
    with pytest.raises(ExchangeError, match=r"RX0625.*since the run is elastic"):
        check_transport("nccl", is_fault_tolerant=True)


@pytest.mark.parametrize(
    ("spec", "reason"),
    one_in(
        2,
        [
            ("four_bits", ""),
            ("relax gradients { delay = 1 }", ""),
            ("dpsgd", ""),
            ("swarm", "the plan has asynchronous exchanges"),
            ("moniqua", "the codec has a guard"),
            ("powersgd", ""),
            ("low_rank", ""),
        ],
    ),
)
def test_plans_without_one_order_of_launches_avoid_nccl(spec: str, reason: str) -> None:
    assert nccl_unsupported_reason(relaxc.compile(spec).manifest) == reason


@pytest.mark.parametrize(("spec", "uses_nccl"), [("four_bits", True), ("allreduce", True), ("dpsgd", False)])
def test_a_sharded_model_uses_nccl_if_the_plan_only_compresses_gradients(spec: str, uses_nccl: bool) -> None:
    assert (nccl_unsupported_reason(relaxc.compile(spec).manifest, is_sharded=True) == "") == uses_nccl
