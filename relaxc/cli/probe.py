"""`relaxc probe`: measures the links and codecs of a cluster. torchrun starts it on all nodes."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from relaxc.errors import BuildError, UsageError

if TYPE_CHECKING:
    from relaxc.probe.network import MeasuredNetwork

START = (
    "start it with torchrun on every node of the cluster: torchrun --nnodes=N --nproc-per-node=M "
    "--rdzv-backend=c10d --rdzv-endpoint=HOST:29400 -m relaxc probe -o cluster.json"
)


def probe(output: Path, offload: bool = False) -> int:
    """Measure together with the other workers. Rank 0 prints the network and writes it to `output`.

    `offload` measures the codecs on the CPU and the copies from the GPU, as `attach(offload=True)` uses them.

    Return the exit status. Raises UsageError if torchrun did not start this process, or `output` can't be written.
    """
    if "WORLD_SIZE" not in os.environ or "RANK" not in os.environ:
        raise UsageError(START)
    is_first, workers = os.environ["RANK"] == "0", int(os.environ["WORLD_SIZE"])
    if workers < 2:
        raise UsageError("a link has two ends: start at least two workers")
    if not output.resolve().parent.is_dir():
        raise UsageError(f"can't write {str(output)!r}: there is no folder {output.parent}")
    from relaxc.planner.cost.network_file import write_network
    from relaxc.probe import run

    plan = codec_plan()
    with run.process_group():
        result = run.probe(plan, _print_progress if is_first else _print_nothing, offload)
    if is_first:
        _show(result)
        write_network(output, result.network)
        sys.stdout.write(f"{output}: written\n")
    return 0


def _print_progress(step: str) -> None:
    sys.stderr.write(f"relaxc probe: {step}\n")


def _print_nothing(_step: str) -> None:
    """Only rank 0 prints the progress."""


def codec_plan() -> Path | None:
    """The plan with the kernels to measure. None without a compiler."""
    from relaxc import pipeline, plan_builder
    from relaxc.build.runtime_library import build_runtime
    from relaxc.compiler.syntax.source import Source
    from relaxc.probe.codecs import SPEC
    from relaxc.protocol.parameters import Parameter

    parameters = [Parameter(n, name, (1,), "f32") for n, name in enumerate(("exact", "bf16", "8bit", "4bit"))]
    try:
        build_runtime()
        checked = pipeline.to_checked(pipeline.to_spec(Source("probe", SPEC), {}))
        return plan_builder.build(checked, {}, "probe", parameters)
    except BuildError as error:
        _print_progress(f"no codecs: {error.message}")
        return None


def _show(result: MeasuredNetwork) -> None:
    from rich.console import Console
    from rich.table import Table

    from relaxc.planner.cost.tcp_advice import advice
    from relaxc.units import format_rate, format_seconds

    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in ("what", "fixed", "each", "error of the fit"):
        table.add_column(name, justify="left" if name == "what" else "right")
    for name, fit in result.fits.items():
        codec = name.startswith(("encode", "decode"))
        each = f"{fit.line.each * 1e9:.3g} ns/element" if codec else format_rate(8 / max(fit.line.each, 1e-15))
        table.add_row(name, format_seconds(fit.line.fixed), each, f"{100 * fit.error:.0f} %")
    console = Console(highlight=False, markup=False, width=None if sys.stdout.isatty() else 120)
    console.print(table)
    network = result.network
    console.print(f"lost packets: {100 * network.loss:.2g} %")
    if network.connections:
        shares = ", ".join(f"{count}: {share:.2f}" for count, share in network.connections.items())
        console.print(f"relative time of an all-reduce by number of TCP connections: {shares}")
    for line in advice(network):
        console.print(line, soft_wrap=True)
