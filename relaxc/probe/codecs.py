"""Times encoding and decoding on this worker: the runtime runs the generated kernels of a small plan."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import torch

from relaxc.build import native
from relaxc.build.kernels import LIBRARY
from relaxc.build.plan_directory import MANIFEST
from relaxc.errors import BuildError, ModelError
from relaxc.log import logger
from relaxc.manifest import CodecPlan, KernelPlan, Manifest, decode
from relaxc.runtime.setup.kernel_choice import KernelFiles
from relaxc.runtime.setup.self_test import kernel_engine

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


def worker_times(folder: Path, offload: bool) -> tuple[dict[str, CodingTimes], Times]:
    """Time the codecs of SPEC where attach would run them. `folder` has its plan, as `plan_builder.build` made it.

    Return the times by codec, and the times of copies between the device and the host by bytes. The second result is
    empty unless this worker has an accelerator and offloads.
    """
    files, cpu = KernelFiles(decode((folder / MANIFEST).read_bytes()), folder, folder / LIBRARY), torch.device("cpu")
    device = _accelerator()
    if device is not None and not offload:
        try:
            return _coding_times(files.manifest, kernel_engine(None, files.for_device(device, {"f32"})), device), {}
        except (BuildError, ModelError) as error:
            logger.warning("measuring with offload, as attach would train: %s", error)
    codings = _coding_times(files.manifest, kernel_engine(files.for_cpu()), cpu)
    return codings, {} if device is None else _copy_times(device)


def _accelerator() -> torch.device | None:
    """Return the accelerator of this worker's local rank, or None if the machine has none."""
    if not torch.accelerator.is_available():
        return None
    index = int(os.environ.get("LOCAL_RANK", "0")) % torch.accelerator.device_count()
    return torch.accelerator.current_stream(index).device


def _coding_times(manifest: Manifest, engine: native.Engine, device: torch.device) -> dict[str, CodingTimes]:
    calls: dict[tuple[str, str, int], native.Call] = {}
    for codec, kernels in _coded(manifest):
        for elements in ELEMENTS:
            for name, call in _calls(engine, codec, kernels, elements, device):
                calls[codec.text, name, elements] = call
    times: dict[tuple[str, str, int], list[float]] = {key: [] for key in calls}
    for _ in range(REPETITIONS):
        for key, call in calls.items():
            times[key].append(_timed(partial(call.run, 0, []), device))
    engine.stop()
    return {text: CodingTimes(_medians(times, text, ENCODES), _medians(times, text, DECODES)) for text, _, _ in calls}


def _copy_times(device: torch.device) -> Times:
    """Return the seconds of a copy between `device` and pinned host memory: the mean of both directions."""

    def there_and_back(on_host: torch.Tensor, on_device: torch.Tensor) -> None:
        on_host.copy_(on_device.copy_(on_host, non_blocking=True), non_blocking=True)

    times = {}
    for elements in ELEMENTS:
        on_host = torch.zeros(elements, device="cpu", pin_memory=True)
        copy = partial(there_and_back, on_host, on_host.to(device))
        times[on_host.nbytes] = median(_timed(copy, device) for _ in range(REPETITIONS)) / 2
    return times


def _coded(manifest: Manifest) -> Iterator[tuple[CodecPlan, dict[str, KernelPlan]]]:
    for body in manifest.bodies:
        assert body.gradient is not None, "SPEC has means of gradients"
        exchange = body.gradient.exchange
        assert exchange.codec is not None
        yield exchange.codec, {kernel.kernel: kernel for kernel in exchange.kernels if kernel.dtype == "f32"}


def _calls(
    operations: native.Engine, codec: CodecPlan, kernels: dict[str, KernelPlan], elements: int, device: torch.device
) -> Iterator[tuple[str, native.Call]]:
    """Calls of the encoder and of the decoder, which reads the message of the encoder."""
    tensor, decoded = torch.randn(elements).to(device), torch.zeros(elements, device=device)
    message = torch.zeros(codec.layout.bytes_of(elements), dtype=torch.uint8, device=device)
    for name, value, inputs, output in ((ENCODES, tensor, [], message), (DECODES, decoded, [message], None)):
        segment = native.Segment(0, 0, elements, [native.Operand("buffer", value, 0)])
        yield name, operations.call(kernels[name].symbol, name, [segment], inputs, output)


def _timed(work: Callable[[], None], device: torch.device) -> float:
    start = time.perf_counter()
    work()
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter() - start


def _medians(times: dict[tuple[str, str, int], list[float]], text: str, what: str) -> Times:
    """The medians by number of elements. The first repetition is left out, because it touches new memory."""
    return {elements: median(values[1:]) for (t, w, elements), values in times.items() if (t, w) == (text, what)}
