"""A plan opens only the sockets that it uses. If they don't fit, it raises RX0692 before Gloo aborts the process."""

import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest.mock import patch

import loops
import pytest
from autotuning import SLOW_LINK, count, train
from cases import one_in
from families import FAMILIES, join
from pool import Pool
from ports import free_port
from pretended_hosts import on_host
from simulated_link import simulated_link
from waiting import until

import relaxc
from relaxc.comm import process_groups
from relaxc.errors import ExchangeError
from relaxc.worker.setup import attach_sequence


@contextmanager
def free_files(files: int, is_hard: bool = False) -> Iterator[None]:
    """Let the process open about this many more files. Only root could raise a hard limit again, so it is pretended."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = len(list(Path("/proc/self/fd").iterdir())) + files
    set_limits, get_limits = resource.setrlimit, resource.getrlimit
    set_limits(resource.RLIMIT_NOFILE, (limit, hard))
    pretended = {"getrlimit": lambda _kind: (limit, limit), "setrlimit": lambda _kind, _limits: None}
    try:
        with patch.multiple(resource, **(pretended if is_hard else {"getrlimit": get_limits})):
            yield
    finally:
        set_limits(resource.RLIMIT_NOFILE, (soft, hard))


def train_briefly(rank: int, spec: str) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for iteration in range(5):
        loops.step(model, optimizer, rank, iteration)
    relaxed.detach()


def with_a_low_soft_limit(rank: int, _workers: int, spec: str) -> None:
    loops.plan(spec)
    with free_files(4):
        train_briefly(rank, spec)


@pytest.mark.parametrize("family", one_in(4, list(FAMILIES)))
def test_the_soft_limit_is_raised(pool: Pool, family: str) -> None:
    pool.run(with_a_low_soft_limit, 3, FAMILIES[family])


def limit_after_attach(rank: int, _workers: int) -> tuple[int, int]:
    with free_files(1000):
        train_briefly(rank, FAMILIES["exact"])
        return resource.getrlimit(resource.RLIMIT_NOFILE)


def test_the_soft_limit_leaves_room_for_stray_connections(pool: Pool) -> None:
    assert all(soft >= min(65536, hard) for soft, hard in pool.run(limit_after_attach, 2))


def with_a_low_hard_limit(rank: int, _workers: int, spec: str, files: int) -> str:
    """Only rank 1 has the limit. Afterwards the plan attaches as usual."""
    train_briefly(rank, spec)
    with free_files(files if rank else 1000, is_hard=True), pytest.raises(ExchangeError) as caught:
        train_briefly(rank, spec)
    train_briefly(rank, spec)
    return str(caught.value)


@pytest.mark.parametrize("family", ["compressed", "asynchronous"])
@pytest.mark.parametrize("spare", [8, 26], ids=["for the first group", "for a later group"])
def test_a_named_spec_names_the_hard_limit_on_all_ranks(pool: Pool, family: str, spare: int) -> None:
    for message in pool.run(with_a_low_hard_limit, 2, FAMILIES[family], spare):
        assert "RX0692" in message and "rank 1 needs at least" in message and "`ulimit -n`" in message


def in_automatic_mode(rank: int, _workers: int) -> tuple[set[str], int]:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        with free_files(14 if rank else 1000, is_hard=True):
            plans = train(model, loops.sgd(model), link, 12)
        return set(plans), count("`ulimit -n`", link)


def test_automatic_mode_stays_with_ddp_and_says_why(pool: Pool) -> None:
    assert pool.run(in_automatic_mode, 2) == [({"allreduce"}, 1)] * 2


def test_relaxc_run_raises_the_soft_limit_for_the_store_of_torchrun() -> None:
    command = f"ulimit -Sn 100; {sys.executable} -m relaxc run -- sh -c 'ulimit -Sn'"
    assert int(subprocess.run(["sh", "-c", command], capture_output=True, check=True).stdout) > 100


def group_sizes(rank: int, _workers: int, spec: str, hosts: str) -> list[int]:
    with (
        on_host(hosts, rank),
        patch.object(process_groups, "make_gloo_group", wraps=process_groups.make_gloo_group) as make,
    ):
        train_briefly(rank, spec)
    return [call.args[1] for call in make.call_args_list]


@pytest.mark.parametrize("family", one_in(2, list(FAMILIES)))
def test_a_plan_with_one_kind_of_exchange_has_one_group_besides_the_control_group(pool: Pool, family: str) -> None:
    assert pool.run(group_sizes, 2, FAMILIES[family], "ab") == [[2, 2]] * 2


def test_with_host_slices_only_the_control_group_connects_all_ranks(pool: Pool) -> None:
    assert [sizes.count(4) for sizes in pool.run(group_sizes, 4, FAMILIES["compressed"], "aabb")] == [1] * 4


def with_too_few_files_within_a_host(rank: int, _workers: int) -> str:
    """Rank 3 is rank 1 of its host."""

    def shortage(_groups: int, workers: int, _processes: int) -> str:
        return "has too few" if (rank, workers) == (3, 2) else ""

    with (
        on_host("aabb", rank),
        patch.object(process_groups, "make_room_for_groups", shortage),
        pytest.raises(ExchangeError) as caught,
    ):
        train_briefly(rank, FAMILIES["compressed"])
    return caught.value.message


def test_the_error_names_the_rank_in_the_whole_run(pool: Pool) -> None:
    assert all("rank 3 has too few" in message for message in pool.run(with_too_few_files_within_a_host, 4))


def with_a_failure_before_the_channels(rank: int, _workers: int) -> str:
    failing = patch.object(attach_sequence, "gradient_source", side_effect=MemoryError("no memory"))
    with failing if rank else nullcontext(), pytest.raises(ExchangeError) as caught:
        train_briefly(rank, FAMILIES["compressed"])
    return caught.value.message


def test_a_failure_before_the_channels_connect_reaches_all_ranks(pool: Pool) -> None:
    assert all("rank 1: MemoryError" in message for message in pool.run(with_a_failure_before_the_channels, 2))


def joining_beyond_the_limit(rank: int, _workers: int, port: int, folder: Path) -> str:
    """The files of both workers suffice only for a run of one."""
    membership, model = join(rank, 1, port), loops.mlp()
    optimizer, plan = loops.sgd(model), loops.plan(FAMILIES["exact"])
    with patch.object(
        process_groups, "make_room_for_groups", lambda _groups, workers, _: "has too few" * (workers > 1)
    ):
        if rank == 1:
            until((folder / "began").exists)
            with pytest.raises(ExchangeError) as caught:
                plan.attach(model, optimizer, membership=membership)
            (folder / "refused").touch()
            return caught.value.code
        relaxed = plan.attach(model, optimizer, membership=membership)
        until(lambda: loops.step(model, optimizer, 0, 0) or (folder / "began").touch() or (folder / "refused").exists())
        relaxed.detach()
    return "finished"


@pytest.mark.slow
def test_a_worker_that_would_exceed_the_limit_ends_no_elastic_run(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(joining_beyond_the_limit, 2, free_port(), tmp_path) == ["finished", "RX0692"]
