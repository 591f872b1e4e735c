"""Times encoding and decoding on this machine: the runtime runs the generated kernels of a small plan."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import torch

from relaxc.build import native
from relaxc.build.kernels import LIBRARY
from relaxc.build.plan_directory import MANIFEST
from relaxc.manifest import CodecPlan, KernelPlan, Manifest, decode

SPEC = """
relax gradients for "exact" { compress = exact, feedback = none }
relax gradients for "bf16" { compress = bf16, feedback = none }
relax gradients for "8bit" { compress = 8bit, feedback = none }
relax gradients { compress = 4bit, feedback = none }
"""
"""The spec whose kernels are timed."""
ELEMENTS = tuple(4096 * 8**k for k in range(4))
"""Sizes of tensors, from 4 thousand to 2 million elements."""
REPETITIONS = 7
ENCODES, DECODES = "contribute", "spread"
"""The kernels of the route `all` that only encode, and only decode."""

Times = dict[int, float]
"""Seconds by number of elements."""


@dataclass(frozen=True)
class CodingTimes:
    encode: Times
    decode: Times


class _Callbacks:
    """The functions that the runtime calls while it waits for messages. There are none here."""

    def on_wait(self, _seconds: float, _peer: int) -> None: ...

    def on_failure(self, _iteration: int, _bucket: int, _peer: int, what: str) -> None:
        raise RuntimeError(what)


def coding_times(folder: Path) -> dict[str, CodingTimes]:
    """Time the codecs of SPEC. `folder` has its plan, as `plan_builder.build` made it. Return the times by codec."""
    manifest = decode((folder / MANIFEST).read_bytes())
    operations = native.Engine(native.Channel(), 0, 1, 0, str(folder / LIBRARY), _Callbacks())
    calls: dict[tuple[str, str, int], native.Call] = {}
    for codec, kernels in _coded(manifest):
        for elements in ELEMENTS:
            for name, call in _calls(operations, codec, kernels, elements):
                calls[codec.text, name, elements] = call
    times: dict[tuple[str, str, int], list[float]] = {key: [] for key in calls}
    for _ in range(REPETITIONS):
        for key, call in calls.items():
            times[key].append(_timed(call))
    operations.stop()
    return {text: CodingTimes(_medians(times, text, ENCODES), _medians(times, text, DECODES)) for text, _, _ in calls}


def _coded(manifest: Manifest) -> Iterator[tuple[CodecPlan, dict[str, KernelPlan]]]:
    for body in manifest.bodies:
        assert body.gradient is not None, "SPEC has means of gradients"
        exchange = body.gradient.exchange
        assert exchange.codec is not None
        yield exchange.codec, {kernel.kernel: kernel for kernel in exchange.kernels if kernel.dtype == "f32"}


def _calls(
    operations: native.Engine, codec: CodecPlan, kernels: dict[str, KernelPlan], elements: int
) -> Iterator[tuple[str, native.Call]]:
    """Calls of the encoder and of the decoder, which reads the message of the encoder."""
    tensor, decoded = torch.randn(elements), torch.zeros(elements)
    message = torch.zeros(codec.layout.bytes_of(elements), dtype=torch.uint8)
    for name, value, inputs, output in ((ENCODES, tensor, [], message), (DECODES, decoded, [message], None)):
        segment = native.Segment(0, 0, elements, [native.Operand("buffer", value, 0)])
        yield name, operations.call(kernels[name].symbol, name, [segment], inputs, output)


def _timed(call: native.Call) -> float:
    start = time.perf_counter()
    call.run(0, [])
    return time.perf_counter() - start


def _medians(times: dict[tuple[str, str, int], list[float]], text: str, what: str) -> Times:
    """The medians by number of elements. The first repetition is left out, because it touches new memory."""
    return {elements: median(values[1:]) for (t, w, elements), values in times.items() if (t, w) == (text, what)}
