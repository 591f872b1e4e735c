"""Formats the memory of a plan in bytes per parameter, as `relaxc explain` and the table of the library show it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple, replace

from relaxc.manifest import Manifest
from relaxc.protocol.parameters import Parameter, assign
from relaxc.schedule.memory_use import MemoryUse, count_memory

MOST_WORKERS = 1024
"""The table leaves out larger runs, since scheduling their messages for the count would take too long."""


def gpt2_parameters(layers: int = 12, width: int = 768, tokens: int = 50257, positions: int = 1024) -> list[Parameter]:
    """Return the f32 parameters of GPT-2, which have 124 million elements. GPT-2 is the default model of the table."""
    outputs = {
        "ln_1": (),
        "attn.c_attn": (1, 3),
        "attn.c_proj": (1, 1),
        "ln_2": (),
        "mlp.c_fc": (1, 4),
        "mlp.c_proj": (4, 1),
    }
    modules = [(f"h.{layer}.{name}", widths) for layer in range(layers) for name, widths in outputs.items()]
    shapes: dict[str, tuple[int, ...]] = {"wte.weight": (tokens, width), "wpe.weight": (positions, width)}
    for name, widths in (*modules, ("ln_f", ())):
        shape = tuple(width * factor for factor in widths or (1,))
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[-1:]}
    return [Parameter(number, name, shape, "f32") for number, (name, shape) in enumerate(shapes.items())]


def bytes_per_parameter(manifest: Manifest, parameters: Sequence[Parameter], workers: int) -> tuple[float, ...]:
    """Return the fields of MemoryUse and their total, in bytes per element of the parameters that the plan governs."""
    bodies = assign([body.selector for body in manifest.bodies], parameters)
    governed = [p for p, body in zip(parameters, bodies, strict=True) if body is not None]
    numbered = [replace(p, number=number) for number, p in enumerate(governed)]
    use = count_memory(manifest, numbered, workers) if numbered else MemoryUse()
    elements = max(sum(p.elements for p in numbered), 1)
    return tuple(size / elements for size in (*astuple(use), use.total))


def describe_memory(manifest: Manifest, parameters: Sequence[Parameter] | None, workers: Sequence[int]) -> str:
    """Return a table with a row for each number of workers. Without `parameters` the model is GPT-2."""
    model = "a model like GPT-2 in f32" if parameters is None else "this model"
    lines = [
        f"GPU memory that the plan adds to {model}, in bytes per parameter (DDP adds 4 in f32):",
        "    workers   states and residuals   in flight   saved   workspace   total",
    ]
    for count in (count for count in workers if count <= MOST_WORKERS):
        states, in_flight, saved, workspace, total = bytes_per_parameter(
            manifest, parameters or gpt2_parameters(), count
        )
        lines.append(
            f"    {count:>7}   {states:>20.1f}   {in_flight:>9.1f}   {saved:>5.1f}   {workspace:>9.1f}   {total:>5.1f}"
        )
    return "\n".join(lines) + "\n"
