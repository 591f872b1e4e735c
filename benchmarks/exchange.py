"""Compares three ways to exchange a gradient of 16 MB between 4 hosts: with 8 bits, with an uncompressed all-reduce,
and with the messages of the first way, but without encoding and decoding.

All three take turns in one run, over links of emulated hosts. Figures are ratios of medians.
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from on_hosts import Figure, run_workers, show
from torch import Tensor, nn

import relaxc
from relaxc.build.kernels import build_kernels
from relaxc.hosts.hosts import Link, Unavailable, interface_traffic, linked_hosts
from relaxc.runtime.plan import Plan

HOSTS = 4
TENSORS, ELEMENTS = 4, 1 << 20
SPEC = "relax gradients { compress = 8bit }\n"
TARGETS = {1000: 3.2, 100: 3.6}
"""Speed relative to the uncompressed all-reduce, by Mbit/s. The number of bytes limits it to 3.94."""
ROUNDS = {1000: 15, 100: 6}
CODEC_SHARE = 0.85
"""The speed relative to the same messages without a codec."""
COUNTER_TOLERANCE = 1.08
"""Bytes that the interface counts, relative to the predicted payload."""
TIMEOUT = timedelta(minutes=5)
Exchange = Callable[[], None]


class PreparedLoss(torch.autograd.Function):
    """A loss whose backward takes no time: it returns prepared gradients.

    No other reference to them exists, so autograd doesn't copy them.
    """

    @staticmethod
    def forward(ctx: Any, gradients: list[Tensor], *parameters: Tensor) -> Tensor:
        ctx.gradients = gradients
        return parameters[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> Any:
        gradients = tuple(ctx.gradients)
        ctx.gradients.clear()
        return (None, *gradients)


def all_reduce(gradients: list[Tensor]) -> Exchange:
    """All-reduce buffers of 4 MB, all in flight at the same time."""
    buffers = [gradient.clone() for gradient in gradients]

    def exchange() -> None:
        for work in [dist.all_reduce(buffer, async_op=True) for buffer in buffers]:
            work.wait()

    return exchange


class Attached:
    """An attached plan and a model whose backward does nothing but exchange."""

    def __init__(self, plan: Plan, gradients: list[Tensor]) -> None:
        self.parameters = nn.ParameterList(nn.Parameter(torch.zeros_like(gradient)) for gradient in gradients)
        self.gradients = gradients
        self.prepared: list[Tensor] = []
        self.relaxed = plan.attach(self.parameters, torch.optim.SGD(self.parameters.parameters(), lr=0.0))

    @property
    def predicted_bytes(self) -> float:
        return float(self.relaxed.stats()["predicted_bytes_per_iteration"])

    def prepare(self) -> None:
        self.prepared = [gradient.clone() for gradient in self.gradients]
        for parameter in self.parameters:
            parameter.grad = None

    def exchange(self) -> None:
        loss: Tensor = PreparedLoss.apply(self.prepared, *self.parameters)  # type: ignore[no-untyped-call]
        loss.backward()  # type: ignore[no-untyped-call]


def without_codec(plan: Plan) -> Plan:
    """The same plan with kernels that do nothing. It sends messages of the same sizes."""
    gradient = plan.manifest.bodies[0].gradient
    assert gradient is not None
    symbols = sorted({kernel.symbol for kernel in gradient.exchange.kernels})
    parameters = "const relaxrt_segment*, int64_t, const relaxrt_call*, int64_t, int64_t"
    empty = [f'extern "C" void {s}({parameters}) {{}}' for s in symbols]
    return replace(plan, library=build_kernels("\n".join(['#include "relaxrt/abi.h"', *empty, ""])))


def timed(exchange: Exchange) -> float:
    """The seconds of an exchange that starts when all workers are ready."""
    dist.barrier()
    start = time.perf_counter()
    exchange()
    return time.perf_counter() - start


def measure(rounds: int) -> dict[str, float]:
    generator = torch.Generator().manual_seed(dist.get_rank())
    gradients = [torch.randn(ELEMENTS, generator=generator) for _ in range(TENSORS)]
    compiled = relaxc.compile(SPEC)
    plan, messages = Attached(compiled, gradients), Attached(without_codec(compiled), gradients)
    ways: dict[str, Exchange] = {
        "all_reduce": all_reduce(gradients), "plan": plan.exchange, "messages": messages.exchange,
    }  # fmt: skip
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    counted = []
    for _ in range(rounds + 1):
        for name, exchange in ways.items():
            plan.prepare()
            messages.prepare()
            dist.barrier()
            before = interface_traffic(os.environ["GLOO_SOCKET_IFNAME"]).sent
            seconds[name].append(timed(exchange))
            dist.barrier()
            if name == "plan":
                counted.append(interface_traffic(os.environ["GLOO_SOCKET_IFNAME"]).sent - before)
    result = {name: statistics.median(times[1:]) for name, times in seconds.items()}  # the first round warms up
    return {**result, "counted": statistics.median(counted[1:]), "predicted": plan.predicted_bytes}


def worker(rounds: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    result = measure(rounds)
    if dist.get_rank() == 0:
        print(json.dumps(result), flush=True)
    dist.destroy_process_group()


def figures(megabits: int, result: dict[str, float]) -> list[Figure]:
    at = f"at {megabits} Mbit/s"
    counted = result["counted"] / result["predicted"]
    return [
        Figure(f"speed of 8bit / all-reduce {at}", TARGETS[megabits], result["all_reduce"] / result["plan"]),
        Figure(f"speed of 8bit / same messages without a codec {at}", CODEC_SHARE, result["messages"] / result["plan"]),
        Figure(
            f"bytes counted by the interface / predicted {at}",
            COUNTER_TOLERANCE,
            counted,
            True,
        ),
    ]


def at_rate(megabits: int) -> list[Figure]:
    with linked_hosts(HOSTS, Link(megabits)) as hosts:
        return figures(megabits, run_workers(hosts, __file__, ["--rounds", str(ROUNDS[megabits])]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        worker(arguments.rounds)
        return 0
    try:
        all_figures = [figure for megabits in TARGETS for figure in at_rate(megabits)]
    except Unavailable as error:
        sys.exit(f"this machine can't create hosts, so nothing was measured: {error}")
    return show(all_figures, arguments.json)


if __name__ == "__main__":
    sys.exit(main())
