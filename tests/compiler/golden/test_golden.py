"""Golden files of the shipped specs: the explanation of each, and the kernel IR and schedule of some.

The kernels and schedules of the other specs have no further constructs, and other tests compare their results.
`--update-golden` rewrites the files, so that a change shows in the diff.
"""

from pathlib import Path

import pytest

from relaxc.base.resources import folder
from relaxc.cli.explain import explain
from relaxc.compiler import pipeline
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.compiler.codegen.exchange_kernels import Kernels, gradient_exchange
from relaxc.compiler.codegen.plan import emit
from relaxc.compiler.codegen.program_kernels import build_fused_kernel
from relaxc.compiler.ir.paths import PathBody, Paths
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.manifest import BodyPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.plan_schedule import Schedule, schedule_plan
from relaxc.plan.schedule.transfers import Piece, schedule_transfer
from relaxc.plan.topology.mixing import in_neighbours, out_neighbours
from relaxc.plan.topology.topology import from_plain

HERE = Path(__file__).parent
SPECS = sorted(path.stem for path in folder("specs").glob("*.relax"))
KERNELS = {"demo", "hierarchical", "moniqua", "natural", "random_k", "sgp", "topk", "zero_one_adam"}
"""Specs whose kernels have every operation of the IR and every form of fused kernel."""
SCHEDULES = {"hierarchical", "moniqua", "osgp", "sgp", "streaming_diloco", "swarm_blocking", "terngrad", "topk"}
"""Specs whose schedules have every route."""
MODEL = [
    Parameter(0, "embed.weight", (300, 64), "f32"), Parameter(1, "block.norm.weight", (64,), "f32"),
    Parameter(2, "block.fc.weight", (2048, 512), "f32"), Parameter(3, "block.fc.bias", (2048,), "f32"),
    Parameter(4, "head.weight", (64, 300), "f16"),
]  # fmt: skip


WORKERS, RANK = 3, 1


def typed_of(name: str) -> CheckedProgram:
    return pipeline.to_checked(pipeline.to_spec(Source(name, (folder("specs") / f"{name}.relax").read_text()), {}))


def kernels_text(paths: Paths) -> str:
    """Return the kernel IR for f32 parameters: the kernels of the gradient exchange, then the fused kernels."""
    parts = []
    for body in paths.bodies:
        kernels = Kernels(("f32",))
        if body.gradient is not None:
            gradient_exchange(body.gradient, kernels)
        parts += [str(kernel) for kernel in kernels.by_symbol.values()]
        parts += fused_kernels_text(body)
    return "\n\n".join(parts) + "\n" if parts else "nothing is computed\n"


def fused_kernels_text(body: PathBody) -> list[str]:
    return [
        str(build_fused_kernel(f"fused{number}", body, fused_kernel, "f32").kernel)
        for number, fused_kernel in enumerate(body.fused_kernels)
        if fused_kernel.matrix is None
    ]


def schedule_text(schedule: Schedule) -> str:
    """Return the buckets, pieces and bytes of the gradient exchange as text."""
    lines = [
        f"bucket {n}: body {b.body} {b.dtype} {list(b.parameters)}" for n, b in enumerate(schedule.gradient_buckets)
    ]
    pieces = [piece for bucket in schedule.gradient_buckets for piece in bucket.first_round[0].pieces]
    lines += pieces_lines(tuple(pieces))
    return "\n".join([*lines, f"bytes sent {schedule.sent_bytes}"]) + "\n"


def transfers_text(bodies: tuple[BodyPlan, ...], piece_bytes: int, seed: int) -> str:
    """Return the pieces and bytes of each program exchange in round 0 as text."""
    lines = []
    for body in bodies:
        for number, transfer in enumerate(body.program.transfers if body.program else ()):
            targets: tuple[int, ...] = ()
            sources: tuple[int, ...] = ()
            if transfer.exchange.kind == "mix":
                topology = from_plain(transfer.exchange.topology)
                targets = tuple(out_neighbours(topology, WORKERS, 0, seed, RANK))
                sources = tuple(sorted({RANK, *in_neighbours(topology, WORKERS, 0, seed, RANK)}))
            made = schedule_transfer(
                transfer, [p for p in MODEL if p.dtype == "f32"], 0, WORKERS, RANK, piece_bytes, targets=targets,
                sources=sources,
            )  # fmt: skip
            lines += [
                f"transfer {number}, sends from {transfer.sends_from}, receives into {transfer.receives_into}",
                *pieces_lines(made.pieces),
            ]
            lines += [f"bytes sent {made.sent_bytes}"]
    return "\n".join(lines) + "\n" if lines else ""


def pieces_lines(pieces: tuple[Piece, ...]) -> list[str]:
    lines = []
    for number, piece in enumerate(pieces):
        lines.append(f"piece {number} of bucket {piece.bucket}, buffers {list(piece.buffers)}")
        for phase in piece.phases:
            lines.append("  phase")
            for a in phase:
                if a.kernel is not None:
                    ranges = " ".join(f"{r.parameter}[{r.first}+{r.elements}]" for r in a.ranges)
                    lines.append(f"    {a.kernel.name} {ranges} {list(a.inputs)} -> {a.buffer}")
                elif a.peer < 0:
                    lines.append(f"    {a.kind} {a.buffer}")
                else:
                    lines.append(f"    {a.kind} {a.buffer} {'to' if a.kind == 'send' else 'from'} {a.peer} tag {a.tag}")
    return lines


@pytest.mark.parametrize("name", SPECS)
def test_golden(name: str, update_golden: bool) -> None:
    typed = typed_of(name)
    paths = pipeline.to_paths(typed.program)
    texts = {"explained.txt": explain(typed.program, paths, typed.summaries, [1, 2, 4], [4])}
    if name in KERNELS:
        texts["kernels.txt"] = kernels_text(paths)
    if name in SCHEDULES:
        manifest = emit(typed.program, paths, typed.summaries, name, None).manifest
        transfers = transfers_text(manifest.bodies, manifest.piece_bytes, manifest.seed)
        texts["schedule.txt"] = schedule_text(schedule_plan(manifest, MODEL, WORKERS, RANK)) + transfers
    for file, text in texts.items():
        path = HERE / name / file
        if update_golden:
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        assert path.exists(), f"there is no {file} of {name}: run with --update-golden and read what it wrote"
        assert path.read_text() == text, (
            f"{path.name} differs; if it should, run with --update-golden and read the diff"
        )
