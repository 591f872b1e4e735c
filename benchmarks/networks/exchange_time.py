"""Measures the exchange of a gradient of 16 MB between 4 hosts, without a model that computes.

It compares 8 bits with an uncompressed all-reduce, and with the same messages without encoding and decoding.
"""

import os
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import relaxc
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import medians, seconds_of_all
from benchmarks.support.workers import on_workers
from relaxc.build.kernels import build_kernels
from relaxc.tools.hosts.hosts import interface_traffic
from relaxc.training.plan import Plan

RESULTS = Results.beside(__file__)
HOSTS, TENSORS, ELEMENTS = 4, 4, 1 << 20
SPEC = "relax gradients { compress = 8bit }"
ROUNDS = {"100Mbps": 4, "1Gbps": 15}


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


def all_reduce(gradients: list[Tensor]) -> None:
    """All-reduce buffers of 4 MB, all in flight at the same time."""
    for work in [dist.all_reduce(gradient, async_op=True) for gradient in gradients]:
        work.wait()


class Attached:
    """An attached plan and a model whose backward does nothing but exchange."""

    def __init__(self, plan: Plan, gradients: list[Tensor]) -> None:
        self._parameters = nn.ParameterList(torch.zeros_like(gradient) for gradient in gradients)
        self._gradients = gradients
        self._optimizer = torch.optim.SGD(self._parameters.parameters(), lr=0.0)
        self.relaxed = plan.attach(self._parameters, self._optimizer)

    def exchange(self) -> float:
        """Exchange the gradients once, and return the seconds."""
        self._parameters.zero_grad()
        loss = PreparedLoss.apply([gradient.clone() for gradient in self._gradients], *self._parameters)
        seconds = seconds_of_all(loss.backward)
        self._optimizer.step()
        return seconds

    def counted_bytes(self) -> int:
        """Exchange the gradients once, and return the bytes that the network interface has sent."""
        before = interface_traffic(os.environ["GLOO_SOCKET_IFNAME"])
        self.exchange()
        return (interface_traffic(os.environ["GLOO_SOCKET_IFNAME"]) - before).sent


def without_codec(plan: Plan) -> Plan:
    """The same plan with kernels that do nothing. It sends messages of the same sizes."""
    symbols = sorted({kernel.symbol for kernel in plan.manifest.bodies[0].kernels})
    parameters = "const relaxrt_segment*, int64_t, const relaxrt_call*, int64_t, int64_t"
    empty = [f'extern "C" void {s}({parameters}) {{}}' for s in symbols]
    return replace(plan, library=build_kernels("\n".join(['#include "relaxrt/abi.h"', *empty, ""])))


def exchange_seconds(plan: Plan, empty_plan: Plan, rounds: int) -> Row:
    generator = torch.Generator().manual_seed(dist.get_rank())
    gradients = [torch.randn(ELEMENTS, generator=generator) for _ in range(TENSORS)]
    encoded, buffers = Attached(plan, gradients), [gradient.clone() for gradient in gradients]
    measurements = {
        "all_reduce": partial(seconds_of_all, partial(all_reduce, buffers)),
        "8bit": encoded.exchange,
        "without_codec": Attached(empty_plan, gradients).exchange,
    }
    return medians(measurements, rounds) | {
        "counted_bytes": encoded.counted_bytes(),
        "predicted_bytes": encoded.relaxed.stats()["predicted_bytes_per_iteration"],
    }


def measure() -> None:
    plan = relaxc.compile(SPEC)
    for network, rounds in ROUNDS.items():
        worker = partial(exchange_seconds, plan, without_codec(plan), rounds)
        RESULTS.measure(partial(on_workers, worker, HOSTS, network), network=network)
