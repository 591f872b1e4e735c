"""Compares generated CPU kernels with memcpy, and with the same formula in torch.compile and in eager PyTorch.

Kernels run as the runtime calls them, on one thread and on two. The jobs take turns in rounds. Each figure is the
median of the ratios within a round, because other programs on the machine slow down a whole round.

    python -m benchmarks.kernels [--elements 25000000] [--rounds 15] [--json]
"""

from __future__ import annotations

import argparse
import ctypes
import statistics
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import formulas
import torch
from bench import INPUTS, Bench, Job, interleaved, on_threads
from on_hosts import Figure, show
from torch import Tensor

from relaxc import pipeline
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.compiler.ir.program import Codec, exchanges
from relaxc.compiler.syntax.source import Source
from relaxc.protocol.collectives.operations import Kernel

ENCODE = Kernel("encode", "none", tensor=True, averages=False, residual=False, owner=False)
WITH_RESIDUAL = Kernel("encode_keep", "none", tensor=True, averages=False, residual=True, owner=False)
COMBINE = Kernel("combine", "many", tensor=False, averages=True, residual=False, owner=True)
DECODE = Kernel("decode", "one", tensor=False, averages=False, residual=False, owner=False, decodes=True)
COMPILED, EAGER, MANY_TENSORS = 1.0, 10.0, 3.0
"""Targets: the speed relative to torch.compile and to eager PyTorch, and the time for many small tensors relative to a
single one with as many elements."""
SHARE = 1.7 / 2
"""Target for two threads: this share of the reachable speed. This speed is twice the speed of one thread, or the speed
at which two threads copy memory, if that is less."""
MULTIPLE = 102_400
"""A multiple of all block sizes, because the formulas can't handle a shorter last block."""
TENSORS, SMALL = 100, 64
SMALL_CALLS = 200


@dataclass(frozen=True)
class Case:
    """A kernel and the formula that it is compared with.

    `target` is the speed relative to memcpy of the uncompressed tensor or, with `own_traffic`, of as many bytes as the
    kernel reads and writes. None: no target.
    """

    name: str
    codec: Codec
    kernel: Kernel
    target: float | None
    formula: formulas.Formula
    own_traffic: bool = False

    @property
    def text(self) -> str:
        return f"{self.name} {self.kernel.name}"


def codec(name: str, **settings: float) -> Codec:
    """A codec of specs/codecs/ with these settings instead of its defaults."""
    arguments = ", ".join(f"{key} = {value}" for key, value in settings.items())
    use = f"{name}({arguments})" if settings else name
    text = f"algorithm a {{ step weight = mix(weight, ring, compress = {use}) }} relax with a"
    (body,) = pipeline.to_program(pipeline.to_spec(Source(name, text), {})).bodies
    return next(exchange.codec for exchange in exchanges(body.statements) if exchange.codec is not None)


def cases() -> list[Case]:
    quantizers = []
    for bits in (8, 4):
        minmax, absmax = (codec(name, bits=bits) for name in ("minmax", "absmax"))
        quantizers += [
            Case(f"minmax {bits}bit", minmax, ENCODE, 0.8, formulas.minmax_encode(bits)),
            Case(f"minmax {bits}bit", minmax, DECODE, 0.8, formulas.minmax_decode(bits)),
            Case(f"absmax {bits}bit", absmax, ENCODE, 0.8, formulas.absmax_encode(bits)),
            Case(f"absmax {bits}bit", absmax, DECODE, 0.8, formulas.absmax_decode(bits)),
        ]
    minmax, bf16 = codec("minmax"), codec("bf16")
    return [
        *quantizers,
        Case("bf16", bf16, ENCODE, 0.8, formulas.cast(torch.bfloat16)),
        Case("bf16", bf16, DECODE, 0.8, formulas.cast(torch.float32)),
        Case("minmax 8bit", minmax, WITH_RESIDUAL, 0.6, formulas.minmax_with_residual),
        Case("onebit", codec("onebit"), WITH_RESIDUAL, 0.6, formulas.signs_with_residual),
        Case("minmax 8bit", minmax, COMBINE, 0.5, formulas.minmax_combine, own_traffic=True),
        Case("topk 1%", codec("topk", part=formulas.PART), ENCODE, 0.15, formulas.top),
        *other_codecs(),
    ]


def other_codecs() -> list[Case]:
    """Codecs that have no target relative to memcpy, with their encoding and decoding formulas."""
    codecs = {
        "fp16": (codec("fp16"), formulas.cast(torch.float16), formulas.cast(torch.float32)),
        "onebit": (codec("onebit"), formulas.sign_encode, formulas.sign_decode),
        "signs": (codec("signs"), formulas.plain_signs, formulas.plain_signs_decode),
        "qsgd 4bit": (codec("qsgd"), formulas.qsgd_encode, formulas.qsgd_decode),
        "ternary": (codec("ternary"), formulas.ternary_encode, formulas.ternary_decode),
        "natural": (codec("natural"), formulas.natural_encode, formulas.natural_decode),
        "bagua_minmax": (codec("bagua_minmax"), formulas.bagua_encode, formulas.bagua_decode),
        "randomk 1%": (codec("randomk"), formulas.random_elements, formulas.random_elements_decode),
        "dct": (codec("dct"), formulas.dct_encode, formulas.dct_decode),
    }
    both_kernels = [
        Case(name, lowered, kernel, None, formula)
        for name, (lowered, *directions) in codecs.items()
        for kernel, formula in zip((ENCODE, DECODE), directions, strict=True)
    ]
    return [*both_kernels, Case("modulo 8bit", codec("modulo"), ENCODE, None, formulas.modulo_encode)]


def kernels_of(case: Case, number: int) -> list[BlockKernel]:
    """The kernel that is measured, and one that encodes messages for it."""
    both = (("bench", case.kernel), ("message", ENCODE))
    return [build_kernel(f"{name}_{number}", case.codec, kernel, "f32") for name, kernel in both]


class Buffers:
    def __init__(self, elements: int) -> None:
        self.tensor, self.residual = torch.randn(elements), torch.randn(elements) * 1e-3
        self.decoded = torch.zeros(elements)

        self.pool = ThreadPoolExecutor(2)

    def memcpy(self) -> None:
        self.copy(0, 4 * self.tensor.numel())

    def memcpy_by_two(self) -> None:
        half = 2 * self.tensor.numel()
        list(self.pool.map(self.copy, (0, half), (half, half)))

    def copy(self, offset: int, count: int) -> None:
        ctypes.memmove(self.decoded.data_ptr() + offset, self.tensor.data_ptr() + offset, count)


class Trial:
    """The jobs of one case: the kernel and the same formula in PyTorch."""

    def __init__(self, case: Case, number: int, bench: Bench, buffers: Buffers, segments: int = 1) -> None:
        self.case, self.bench, self.buffers, self.segments = case, bench, buffers, segments
        self.message_bytes = segments * case.codec.layout.bytes_of(bench.elements // segments)
        self.messages = [self.message(number) for _ in range({"none": 0, "one": 1, "many": INPUTS}[case.kernel.inputs])]
        self.output = None if case.kernel.decodes else self.empty_message()
        tensors = {"value": buffers.decoded if case.kernel.decodes else buffers.tensor, "residual": buffers.residual}
        kernel = next(k for k in bench.kernels if k.symbol == f"bench_{number}")
        self.operands = [tensors[operand.name] for operand in kernel.operands]
        self.ours = bench.job(f"bench_{number}", self.operands, self.messages, self.output, segments)

    def empty_message(self) -> Tensor:
        return torch.zeros(self.message_bytes, dtype=torch.uint8)

    def message(self, number: int) -> Tensor:
        """The encoded tensor. Random bytes could contain denormal numbers, with which processors are slow."""
        message = self.empty_message()
        self.bench.job(f"message_{number}", [self.buffers.tensor], (), message, self.segments)()
        return message

    @property
    def traffic(self) -> int:
        """The bytes that the kernel reads and writes."""
        messages = len(self.messages) + (self.output is not None)
        operands = 1 + (self.case.kernel.residual * 2) if self.operands else 0
        return messages * self.message_bytes + operands * 4 * self.bench.elements

    @property
    def blocks(self) -> int:
        return self.bench.elements // self.case.codec.layout.block_of(self.bench.elements)

    def arguments(self) -> list[Tensor]:
        case, buffers = self.case, self.buffers
        if case.kernel.inputs != "none":
            return [field for _ in self.messages for field in self._fields()]
        return [buffers.tensor, buffers.residual] if case.kernel.residual else [buffers.tensor]

    def _fields(self) -> Sequence[Tensor]:
        """The fields of an encoded message, as the encoding formula returns them."""
        encodes = {c.name: c.formula for c in cases() if c.kernel is ENCODE}
        return [field.clone() for field in encodes[self.case.name](self.buffers.tensor)]

    def torch_jobs(self) -> tuple[Job | str, Job]:
        """The formula with torch.compile, or the reason why that fails, and in eager mode."""
        formula, arguments = self.case.formula, self.arguments()
        results = [torch.empty_like(r) for r in formula(*arguments)]
        if self.case.kernel.residual:
            results[-1] = arguments[1]
        try:
            fast: Job | str = formulas.compiled(formula, arguments, results)
        except Exception as error:  # noqa: BLE001 - torch.compile can raise anything
            fast = f"{type(error).__name__}: {str(error).splitlines()[0]}"
        return fast, lambda: formula(*arguments)


def ratio(numerator: Sequence[float], denominator: Sequence[float]) -> float:
    return statistics.median(n / d for n, d in zip(numerator, denominator, strict=True))


def measured(trial: Trial, rounds: int) -> list[Figure]:
    case, buffers = trial.case, trial.buffers
    fast, eager = trial.torch_jobs()
    jobs = [buffers.memcpy, buffers.memcpy_by_two, trial.ours, on_threads(2, trial.ours), eager]
    jobs += [] if isinstance(fast, str) else [fast]
    copied, copied_by_two, ours, ours_by_two, slow, *compiled = interleaved(jobs, rounds)
    if isinstance(fast, str):
        print(f"{case.text}: not compared with torch.compile, {fast}", file=sys.stderr)
    traffic = trial.traffic / (8 * trial.bench.elements)  # in copies of the tensor
    suffix, copies = (" of its own traffic", traffic) if case.own_traffic else ("", 1.0)
    to_memcpy = copies * ratio(copied, ours)
    figures = [
        *([] if case.target is None else [Figure(f"speed of {case.text} / memcpy{suffix}", case.target, to_memcpy)]),
        *(Figure(f"speed of {case.text} / torch.compile", COMPILED, ratio(c, ours)) for c in compiled),
        Figure(f"speed of {case.text} / eager PyTorch", EAGER, ratio(slow, ours)),
    ]
    if trial.blocks > 1:
        limit = min(2.0, ratio(ours, copied_by_two) / traffic)
        figures.append(Figure(f"speed of {case.text}, two threads / one", SHARE * limit, ratio(ours, ours_by_two)))
    return figures


def many_tensors(case: Case, rounds: int) -> Figure:
    """The time for a bucket of small tensors, relative to one tensor with as many elements."""
    bench = Bench(TENSORS * SMALL, kernels_of(case, 0))
    jobs = [Trial(case, 0, bench, Buffers(bench.elements), segments).ours for segments in (1, TENSORS)]
    one, many = interleaved([repeated(job) for job in jobs], rounds)
    return Figure(
        f"time of {case.text}, {TENSORS} tensors of {SMALL} / one", MANY_TENSORS, ratio(many, one), at_most=True
    )


def repeated(job: Job) -> Job:
    return lambda: [job() for _ in range(SMALL_CALLS)]


def measure(elements: int, rounds: int, only: str) -> list[Figure]:
    torch.set_num_threads(1)
    selected = [case for case in cases() if only in case.text]
    kernels = [kernel for n, case in enumerate(selected) for kernel in kernels_of(case, n)]
    bench = Bench(elements // MULTIPLE * MULTIPLE, kernels)
    buffers = Buffers(bench.elements)
    figures = [f for n, case in enumerate(selected) for f in measured(Trial(case, n, bench, buffers), rounds)]
    return figures + [many_tensors(case, rounds) for case in selected if case.codec.layout.unit == "block"]


def main(arguments: list[str] | None = None) -> int:
    """Return 0 if all targets were reached."""
    parser = argparse.ArgumentParser(description="generated CPU kernels against memcpy and torch")
    parser.add_argument("--elements", type=int, default=25_000_000)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--only", default="", help="run the cases whose name contains this text")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    return show(measure(options.elements, options.rounds, options.only), options.json)


if __name__ == "__main__":
    sys.exit(main())
