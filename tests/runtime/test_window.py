"""The window is the rate of the link times the round trip. Neither the window nor buckets and pieces change a result."""

import os
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import msgspec
import pytest
import torch
import torch.distributed as dist
from fixed_gradients import backward, model_of
from pool import Pool
from waiting import until

from relaxc.build import native
from relaxc.comm import network_interface, process_groups

SHAPES = {**dict.fromkeys("abcd", (140, 140)), "e": (50,), "f": (3,), "g": (700,)}
SMALL = {"piece_bytes": 4000, "first_bucket_bytes": 1, "compressed_bucket_bytes": 250, "bucket_bytes": 1}


def attach(model: Any, spec: str, sizes: dict[str, int], latency: float, **options: Any) -> tuple[Any, Any]:
    plan, optimizer = loops.plan(spec), loops.sgd(model)
    sized = type(plan)(msgspec.structs.replace(plan.manifest, **sizes), plan.runtime, plan.folder)
    with patch.object(process_groups, "measure_latency", return_value=latency):
        return sized.attach(model, optimizer, **options), optimizer


def train(
    rank: int, workers: int, spec: str, sizes: dict[str, int], latency: float, shapes: dict[str, Any] = SHAPES
) -> list[bytes]:
    """Return the trained weights. Only the last rank reports `latency`, and its backward is slow."""
    is_last, model = rank == workers - 1, model_of(shapes)
    for parameter in model.values():
        parameter.register_hook(lambda _: time.sleep(0.02 * is_last))
    relaxed, optimizer = attach(model, spec, sizes, latency * is_last)
    generator = torch.Generator().manual_seed(rank)
    for _ in range(2):
        optimizer.zero_grad()
        torch.stack([(p * torch.randn(p.shape, generator=generator)).sum() for p in model.values()]).sum().backward()
        optimizer.step()
    relaxed.detach()
    return [p.detach().numpy().tobytes() for p in model.values()]


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["four_bits", "moniqua"])
def test_buckets_pieces_and_the_window_change_no_bit(pool: Pool, spec: str) -> None:
    weights = pool.run(train, 4, spec, {}, 0.0)
    for latency in (0.0, 2e-5, 0.025):
        assert pool.run(train, 4, spec, SMALL, latency) == weights


@pytest.mark.slow
def test_the_bits_of_uncompressed_vectors_do_not_depend_on_the_size_of_their_bucket(pool: Pool) -> None:
    """The vectors have 1.2 MB together. They are in one bucket, or each in its own."""
    shapes = {"a": (150_000,), "b": (150_000,), "matrix": (4, 4)}
    together, apart = (
        pool.run(train, 3, "four_bits", {"first_bucket_bytes": size, "bucket_bytes": size}, 0.0, shapes)
        for size in (1 << 22, 1)
    )
    assert [one == other for one, other in zip(together[0], apart[0], strict=True)] == [True] * 3


def send_without_an_answer(rank: int, _workers: int, latency: float, bandwidth: str | None) -> None:
    """The bucket has 40 pieces. Rank 1 starts its exchange only when rank 0 has sent a message of each piece."""
    model = model_of({"a": (40 * 1024,)})
    spec = "relax gradients { compress = 8bit, route = all, delay = 1, compensate = none }"
    relaxed, optimizer = attach(model, spec, {"piece_bytes": 4096}, latency, bandwidth=bandwidth)
    loops.without_first_wait(relaxed)
    if rank == 0:
        backward(model, rank, 0)
        until(lambda: relaxed.stats()["bytes_sent"] >= 40 * 512)
    dist.barrier()
    if rank == 1:
        backward(model, rank, 0)
    optimizer.step()
    relaxed.detach()


@pytest.mark.parametrize(("latency", "bandwidth"), [(0.025, None), (5e-6, "100Gbps")])
def test_on_a_long_or_fast_link_all_pieces_are_sent_before_the_first_answer(
    pool: Pool, latency: float, bandwidth: str | None
) -> None:
    """At 5 us, the window for 10 Gbit/s would hold a third of the pieces."""
    pool.run(send_without_an_answer, 2, latency, bandwidth)


def window_in_mbit(rank: int, _workers: int, folder: Path, spec: str, bandwidths: list[Any]) -> float:
    """Return the window of the engine for a round trip of one second. `folder` stands for /sys/class/net."""
    with (
        patch.dict(os.environ, {network_interface.GLOO_INTERFACE: "lo"}),
        patch.object(network_interface, "INTERFACES", folder),
        patch.object(native, "Channel", wraps=native.Channel) as channel,
    ):
        attach(loops.mlp(), spec, {}, 0.5, bandwidth=bandwidths[rank])[0].detach()
    return 8e-6 * channel.call_args.kwargs["window"]


@pytest.mark.parametrize(
    ("speed", "has_device", "cluster", "bandwidths", "mbit"),
    [
        ("100000", True, "", [None, None], 100_000),
        ("1000", True, "", [None, None], 1000),
        ("-1", True, "", [None, None], 10_000),  # a virtual machine
        ("10", False, "", [None, None], 10_000),  # a tunnel
        ("25000", False, "", [None, None], 25_000),  # a VLAN
        ("1000", True, "cluster { bandwidth = 100Mbps }\n", [None, None], 100),
        ("1000", True, "cluster { bandwidth = 100Mbps }\n", ["200Mbps", 3e8], 300),
    ],
)
def test_all_workers_take_the_best_known_rate(
    pool: Pool, tmp_path: Path, speed: str, has_device: bool, cluster: str, bandwidths: list[Any], mbit: int
) -> None:
    (tmp_path / "lo" / ("device" if has_device else "")).mkdir(parents=True)
    (tmp_path / "lo" / "speed").write_text(f"{speed}\n")
    assert pool.run(window_in_mbit, 2, tmp_path, cluster + loops.EXACT, bandwidths) == [pytest.approx(mbit)] * 2


@pytest.mark.parametrize("bandwidth", ["fast", "10ms", 0])
def test_a_bandwidth_that_is_no_rate_is_refused(bandwidth: Any) -> None:
    assert "bandwidth" in loops.refused("RX0607", lambda: loops.attach(loops.EXACT, loops.mlp(), bandwidth=bandwidth))
