"""The calls that rank 0 has made in some steps of a dry run. tests/gpu/README.md describes the lines of the log.

The training adds these notes to the log:

    step, backward, optimizer   The loop begins this part.
    blocks, goes_on             The CPU waits for an engine between these two notes.
    gloo_send EXCHANGE BUCKET LINK_BYTES LOOPBACK_BYTES PHASES
                                Gloo may send this bucket once the next event that the loop records has completed.
    gloo_wait EXCHANGE BUCKET   The CPU has waited for this bucket. ALL stands for each exchange or each bucket.
"""

import gzip
import json
import re
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import relaxc
from relaxc.build.kernels import CUDA_KERNEL

TYPE_BYTES = {"double": 8, "float": 4, "uint16_t": 2, "uint8_t": 1}
HOSTS = 2
"""The number of hosts, unless a case or a cluster has its own."""
ALL = "-1"
EXCHANGE_THREAD = "relaxc"


class Call(NamedTuple):
    """A line of the log. A note's `kind` is its name."""

    thread: str
    kind: str
    fields: list[str]

    @staticmethod
    def parse(line: str) -> Call:
        thread, *words = line.split()
        kind, *fields = words[1:] if words[0] == "note" else words
        return Call(thread, kind, fields)


class Kernel(NamedTuple):
    """The facts about a generated kernel that its time depends on."""

    block_elements: int
    bytes_per_element: int
    is_fitted: bool
    encodes: bool
    has_scales: bool = False


def kernels_of(plan: relaxc.Plan) -> dict[str, Kernel]:
    """Read from the generated source which arrays each kernel loads and stores."""
    launches, kernels = {launch.symbol: launch for launch in plan.manifest.launches}, {}
    for source in CUDA_KERNEL.finditer((plan.folder / "kernels.cu").read_text()):
        launch = launches[source["symbol"]]
        types = {array: kind for kind, array in re.findall(r"(\w+)\* const (\w+) = ", source[0])}
        accesses = set(re.findall(r"(load|store)_elements\(tile, (\w+)", source[0]))
        size = sum(TYPE_BYTES[types[array]] for _, array in accesses)
        is_fitted, has_scales = "fitted::" in source[0], "read_scales(" in source[0]
        kernels[launch.symbol] = Kernel(launch.per_block or 1, size, is_fitted, launch.encodes, has_scales)
    return kernels


@dataclass(frozen=True)
class Recording:
    """A log, with the facts about its run that the lines don't show."""

    log: str
    gpus: int = 1
    """The GPUs of each host. Rank 0's host has the devices below this number."""
    measured: int = 1
    """The number of last steps that count. The earlier steps only start the exchanges that are then in flight."""
    is_sliced: bool = False
    """Whether each GPU of a host exchanges a host slice."""
    is_sharded: bool = False
    kernels: dict[str, Kernel] = field(default_factory=dict)

    @property
    def is_divided(self) -> bool:
        """Whether the GPUs of a host divide the plan's work and share the link. Otherwise only rank 0 uses the link."""
        return self.is_sliced or self.is_sharded

    @cached_property
    def steps(self) -> list[list[Call]]:
        """The calls of each step, without the waits for DDP's timers, which precede its first ten forward passes."""
        steps: list[list[Call]] = [[]]
        has_computed = False
        for call in map(Call.parse, self.log.strip().splitlines()):
            if call.kind == "step":
                steps.append([])
                has_computed = False
            has_computed |= call.kind == "compute"
            if call.kind != "sync" or has_computed:
                steps[-1].append(call)
        return steps[1:]

    def calls(self, kind: str) -> list[Call]:
        return [call for step in self.steps for call in step if call.kind == kind]

    @cached_property
    def gloo_streams(self) -> set[str]:
        """The streams of the exchange threads that copy their messages to CPU memory."""
        copies = (call.fields for call in self.calls("copy") if call.thread == EXCHANGE_THREAD)
        return {stream for stream, direction, _bytes in copies if direction == "to_host"}

    def is_of_gloo(self, call: Call) -> bool:
        """Whether a thread that sends over Gloo has made a call. The loop doesn't wait for such a call."""
        return call.thread == EXCHANGE_THREAD and (call.kind == "sync" or call.fields[0] in self.gloo_streams)

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(gzip.compress(json.dumps(asdict(self)).encode(), compresslevel=1))

    @staticmethod
    def load(path: Path) -> Recording:
        saved = json.loads(gzip.decompress(path.read_bytes()))
        kernels = {symbol: Kernel(*facts) for symbol, facts in saved.pop("kernels").items()}
        return Recording(**saved, kernels=kernels)
