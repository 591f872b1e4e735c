"""Compares the fused kernels of choco and one_bit_adam with the same arithmetic in eager PyTorch.

Both run on one thread and on f32. A figure is the ratio of the medians of interleaved rounds. PyTorch
has an advantage: it doesn't pack signs into bits, and its statements have as few operations as possible.

    python -m benchmarks.fused_kernels [--elements 25000000] [--rounds 9]
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from bench import INPUTS, Bench, Job, interleaved

from relaxc import pipeline
from relaxc.compiler.codegen.program_kernels import FusedKernelCode, build_fused_kernel
from relaxc.compiler.ir.paths import FusedKernel, PathBody
from relaxc.compiler.syntax.source import Source
from relaxc.resources import folder

TARGET = 4.0
BLOCK = 2048
"""The block size of the codec 1bit."""


@dataclass(frozen=True)
class Side:
    """A fused kernel before or after an exchange. `eager` makes the same job in PyTorch from the operands by name."""

    spec: str
    name: str
    select: Callable[[PathBody], FusedKernel]
    eager: Callable[[dict[str, torch.Tensor]], Job]


def rows_of(x: torch.Tensor) -> torch.Tensor:
    return x.view(-1, BLOCK)


def signs(value: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return the scales, the signs, and the decoded value."""
    rows = rows_of(value)
    scale = rows.abs().mean(1, keepdim=True)
    positive = rows >= 0
    return scale, positive, torch.where(positive, scale, -scale).view(-1)


def choco_sends(tensors: dict[str, torch.Tensor]) -> Job:
    weight, seen = tensors["weight"], tensors["seen"]

    def job() -> object:
        scale, positive, decoded = signs(weight - seen)
        seen.add_(decoded)
        return scale, positive

    return job


def choco_receives(tensors: dict[str, torch.Tensor]) -> Job:
    weight, seen, around = tensors["weight"], tensors["seen"], tensors["around"]
    messages = [signs(torch.randn_like(weight))[:2] for _ in range(INPUTS)]

    def job() -> object:
        for scale, positive in messages:
            rows_of(around).add_(torch.where(positive, scale, -scale), alpha=1 / INPUTS)
        weight.add_(around - seen, alpha=0.4)
        return weight

    return job


def adam_dense(tensors: dict[str, torch.Tensor]) -> Job:
    weight, grad, m, v = (tensors[name] for name in ("weight", "grad", "m", "v"))

    def job() -> object:
        v.copy_(0.999 * v + 0.001 * grad**2)
        m.copy_(0.9 * m + 0.1 * grad)
        weight.sub_(0.01 * m / (v.sqrt() + 1e-8))
        return weight

    return job


def adam_sends(tensors: dict[str, torch.Tensor]) -> Job:
    grad, m, residual = tensors["grad"], tensors["m"], tensors["residual"]

    def job() -> object:
        value = 0.9 * m + 0.1 * grad + residual
        scale, positive, decoded = signs(value)
        torch.sub(value, decoded, out=residual)
        return scale, positive

    return job


def adam_receives(tensors: dict[str, torch.Tensor]) -> Job:
    weight, m, v = (tensors[name] for name in ("weight", "m", "v"))
    scale, positive, _ = signs(torch.randn_like(weight))

    def job() -> object:
        rows_of(m).copy_(torch.where(positive, scale, -scale))
        weight.sub_(0.01 * m / (v.sqrt() + 1e-8))
        return weight

    return job


def encoding_kernel(body: PathBody) -> FusedKernel:
    return next(f for f in body.fused_kernels if f.encodes is not None)


def decoding_kernel(body: PathBody) -> FusedKernel:
    return next(f for f in body.fused_kernels if f.decodes is not None)


def updating_kernel(body: PathBody) -> FusedKernel:
    return next(
        f for f in body.fused_kernels if f.decodes is None and any(str(s.target) == "weight" for s in f.stores)
    )  # fmt: skip


SIDES = [
    Side("choco", "before the mix", encoding_kernel, choco_sends),
    Side("choco", "after the mix", decoding_kernel, choco_receives),
    Side("one_bit_adam", "update while dense", updating_kernel, adam_dense),
    Side("one_bit_adam", "before the mean", encoding_kernel, adam_sends),
    Side("one_bit_adam", "after the mean", decoding_kernel, adam_receives),
]


def body_of(spec: str) -> PathBody:
    path = folder("specs") / f"{spec}.relax"
    return pipeline.to_paths(pipeline.to_program(pipeline.to_spec(Source(str(path), path.read_text()), {}))).bodies[0]


def fused(side: Side, number: int) -> FusedKernelCode:
    body = body_of(side.spec)
    code = build_fused_kernel(f"side_{number}", body, side.select(body), "f32")
    return replace(code, kernel=replace(code.kernel, symbol=f"side_{number}"))


@dataclass(frozen=True)
class Row:
    side: Side
    gigabytes_per_second: float
    """The bytes of the operands, each counted once, divided by the time."""
    ratio: float

    @property
    def reached(self) -> bool:
        return self.ratio >= TARGET


def measure(elements: int, rounds: int) -> list[Row]:
    torch.set_num_threads(1)
    codes = [fused(side, n) for n, side in enumerate(SIDES)]
    bench = Bench(elements // BLOCK * BLOCK, [code.kernel for code in codes])
    return [_row(bench, side, code, rounds) for side, code in zip(SIDES, codes, strict=True)]


def _row(bench: Bench, side: Side, code: FusedKernelCode, rounds: int) -> Row:
    names = [operand.name for operand in code.kernel.operands]
    tensors = {name: torch.rand(bench.elements) for name in {*names, "v", "m", "grad", "residual", "seen", "around"}}
    tensors["weight"] = torch.randn(bench.elements)
    message = torch.zeros(5 * bench.elements, dtype=torch.uint8)
    inputs = [message] * {"none": 0, "one": 1, "many": INPUTS}[code.kernel.inputs]
    output = message if side.select is encoding_kernel else None
    ours = bench.job(code.kernel.symbol, [tensors[n] for n in names], inputs, output)
    theirs = side.eager({name: tensor.clone() for name, tensor in tensors.items()})
    fast, slow = interleaved([ours, theirs], rounds)
    typical = statistics.median(fast)
    return Row(side, 4e-9 * bench.elements * len(names) / typical, statistics.median(slow) / typical)


def table(rows: list[Row]) -> str:
    lines = [f"{'spec':16}{'kernel':22}{'GB/s':>7}{'x eager':>9}{'target':>7}"]
    for r in rows:
        missed = "" if r.reached else "  missed"
        lines.append(
            f"{r.side.spec:16}{r.side.name:22}{r.gigabytes_per_second:7.2f}{r.ratio:9.1f}{TARGET:7.1f}{missed}"
        )
    return "\n".join(lines)


def main(arguments: list[str] | None = None) -> int:
    """Return 0 if all targets were reached."""
    parser = argparse.ArgumentParser(description="compare fused kernels with eager PyTorch")
    parser.add_argument("--elements", type=int, default=25_000_000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args(arguments)
    rows = measure(options.elements, options.rounds)
    print(table(rows))
    return 0 if all(row.reached for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
