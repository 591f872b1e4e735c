"""Analyzes a spec's communication without a model, for `relaxc explain`, editors and the library's table.

It finds how often each exchange runs, how often it quantizes a value, and which numbers of workers it supports. A
statement's communication volume is counted for one matrix, and its memory is given in bytes per parameter.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import astuple, dataclass, replace

from msgspec import structs

from relaxc.compiler.analysis.summary import BodySummary, async_blocks_of, split_gradient_exchange
from relaxc.compiler.ir.inference import infer_types, type_of
from relaxc.compiler.ir.program import (
    EXACT,
    After,
    Assign,
    Body,
    Codec,
    Constant,
    Encode,
    Every,
    Exchange,
    Let,
    PhaseBlock,
    Read,
    Statement,
    exchanges,
    flattened,
    subexpressions,
)
from relaxc.plan.enums import WHOLE, Extent, Shape
from relaxc.plan.extents import describe_extent
from relaxc.plan.manifest import Manifest
from relaxc.plan.parameters import Parameter, assign
from relaxc.plan.routes import EXTREMES, NEIGHBOURLY, ROUTES, WHEN, gathers, route_for
from relaxc.plan.schedule.hosts import Placement
from relaxc.plan.schedule.memory_use import MemoryUse, count_memory
from relaxc.plan.schedule.plan_schedule import Schedule, schedule_plan
from relaxc.plan.topology.registry import unsupported_size
from relaxc.plan.topology.topology import Topology

WITH_NEIGHBOURS = (
    "each worker encodes its value ({code}) and sends it to each of its neighbours",
    "each worker decodes the messages of its neighbours and its own, and adds them in rank order with their weights",
)
WITH_DECODE_CHECK = (
    WITH_NEIGHBOURS[0],
    "each worker checks its messages and answers with one byte per block; failed blocks are sent again uncompressed",
    WITH_NEIGHBOURS[1],
)
UNCOMPRESSED_WITH_NEIGHBOURS = (
    "each worker sends its value uncompressed to each of its neighbours",
    "each worker adds the values of its neighbours and its own in rank order with their weights",
)
WITH_ALL = (
    "each worker sends its encoded message ({code}) to all other workers",
    "each worker decodes the messages of all workers, including its own, and adds them in rank order",
)
BETWEEN_TWO = "two workers take the route gather instead: each sends its whole message, and no sum is encoded again"
SCALARS_WITH_ALL = ("one scalar for each parameter is all-reduced",)
SCALARS_WITH_NEIGHBOURS = (
    "each worker sends one scalar for each parameter to each of its neighbours and adds the scalars that it receives",
)

MATRIX = Parameter(0, "matrix", (1000, 1000), "f32")

GPUS_OF_A_HOST = 8
MOST_WORKERS = 1024
"""The table leaves out larger runs, since scheduling their messages for the count would take too long."""


@dataclass(frozen=True, slots=True)
class Sent:
    """An exchange and the encoding and frequency of its messages."""

    exchange: Exchange
    codec: Codec | None
    """None for uncompressed values in an all-reduce."""
    coded: bool
    """Whether the program encodes the value itself, with `encode`."""
    fraction: float | None
    """The fraction of iterations in which the exchange runs. None if the fraction is only known at run time."""
    is_scalar: bool = False
    """Whether it sends one scalar for each parameter."""
    extent: Extent = WHOLE

    @property
    def is_factor(self) -> bool:
        """Whether it sends a matrix with another shape than the parameter."""
        return self.extent != WHOLE


def sent_in(body: Body, phase_block: str) -> tuple[Sent, ...]:
    """The exchanges of a body in one of its `phase` blocks, in the order in which they start."""
    types = infer_types(body)
    asynchronous = async_blocks_of(body.statements).exchanges

    def completed(sent: Sent) -> Sent:
        fraction = None if sent.exchange.encoding_id in asynchronous else sent.fraction
        type_ = type_of(sent.exchange, types)
        return replace(
            sent, fraction=fraction, is_scalar=type_.shape is Shape.PARAMETER_SCALAR, extent=type_.extent or WHOLE
        )

    return tuple(map(completed, _sent(body.statements, _lets(body), 1.0, phase_block)))


def _lets(body: Body) -> dict[str, Let]:
    return {s.name: s for s in flattened(body.statements) if isinstance(s, Let)}


def _sent(
    statements: tuple[Statement, ...], lets: dict[str, Let], fraction: float | None, phase_block: str | None
) -> Iterator[Sent]:
    """Yield the exchanges in these statements. If `phase_block` is None, all `phase` blocks are included."""
    for statement in statements:
        match statement:
            case Let(value=value) | Assign(value=value):
                for e in subexpressions(value):
                    if isinstance(e, Exchange):
                        encoding = _encoding(e, lets)
                        codec = e.codec if encoding is None else encoding.codec
                        yield Sent(e, codec, encoding is not None, fraction)
            case Every(body=inner, period=Constant(value=period)) if fraction is not None:
                yield from _sent(inner, lets, fraction / period, None)
            case Every(body=inner):
                yield from _sent(inner, lets, None, None)
            case After(body=inner):
                yield from _sent(inner, lets, fraction, None)
            case PhaseBlock(name=name, body=inner) if phase_block is None or name == phase_block:
                yield from _sent(inner, lets, fraction, None)


def _encoding(e: Exchange, lets: dict[str, Let]) -> Encode | None:
    value = lets[e.value.name].value if isinstance(e.value, Read) and e.value.name in lets else e.value
    return value if isinstance(value, Encode) else None


def is_with_neighbours(sent: Sent) -> bool:
    return sent.exchange.kind in NEIGHBOURLY


def near_codecs(body: Body, topology: Topology) -> tuple[Codec, ...]:
    """The codecs of mixes over a topology that decode with a reference value (`receive near`)."""
    sent = _sent(body.statements, _lets(body), None, None)
    codecs = (s.codec for s in sent if s.exchange.topology == topology and s.codec is not None and s.codec.near)
    return tuple(dict.fromkeys(codecs))


def roundings(sent: Sent, workers: int) -> int:
    """How often a value is encoded between a worker's contribution and the result."""
    if sent.codec is None or sent.codec == EXACT:
        return 0
    route = route_for(sent.exchange.route, sent.exchange.has_open_route, workers)
    return 1 if gathers(sent.exchange.kind, sent.coded, sent.exchange.route) else ROUTES[route].encodings


def impossible_counts(body: Body, workers: Sequence[int]) -> dict[int, str]:
    """The numbers of workers with which a topology does not work, and why."""
    topologies = [e.topology for e in exchanges(body.statements) if e.topology is not None]
    return {n: why for n in workers for topology in topologies if (why := unsupported_size(topology, n)) is not None}


def describe_exchange(body: Body, sent: Sent) -> tuple[str, ...]:
    """Describe the messages of an exchange: their senders, contents and receivers."""
    code = "" if sent.codec is None else sent.codec.text
    sentences = tuple(sentence.format(code=code) for sentence in _sentences(body, sent))
    if sent.is_factor:
        sentences = (
            f"this {sent.exchange.kind} sends a matrix of the shape {describe_extent(sent.extent)}",
            *sentences,
        )
    return (*sentences, BETWEEN_TWO) if sent.exchange.has_open_route else sentences


def _sentences(body: Body, sent: Sent) -> tuple[str, ...]:
    """The sentences of an exchange, with {code} for the codec."""
    exchange = sent.exchange
    kind = sent.exchange.kind
    if kind in EXTREMES:
        result = f"all workers get the {kind} over the workers"
        return (*WITH_ALL[:1], result) if sent.coded else (f"the values are sent exactly, as for a sum, and {result}",)
    is_native = exchange is split_gradient_exchange(body.statements)[0]
    if is_native and sent.codec is None:
        return ("each bucket is all-reduced as soon as its gradients are ready",)
    has_no_route = is_with_neighbours(sent) or sent.coded or sent.is_scalar
    if sent.codec is not None and not has_no_route:
        return ROUTES[exchange.route].describe(kind, WHEN if is_native else "each worker")
    return _sentences_without_route(sent)


def _sentences_without_route(sent: Sent) -> tuple[str, ...]:
    exchange = sent.exchange
    with_neighbours = is_with_neighbours(sent)
    if sent.is_scalar:
        return SCALARS_WITH_NEIGHBOURS if with_neighbours else SCALARS_WITH_ALL
    if sent.codec is None:
        return (f"an all-reduce computes the {exchange.kind} over all workers",)
    if sent.codec.guard is not None:
        return WITH_DECODE_CHECK
    if with_neighbours:
        return UNCOMPRESSED_WITH_NEIGHBOURS if sent.codec == EXACT else WITH_NEIGHBOURS
    return WITH_ALL


def describe_staleness(summary: BodySummary) -> str:
    """Describe how many iterations pass between the start of an exchange and the use of its result."""
    delay = summary.staleness
    if delay is None:
        return "unlimited, each result is applied when it arrives"
    if summary.asynchronous:
        return f"at most {delay} iterations, each result is applied when it arrives"
    if delay == 0:
        return "0, results are applied in the iteration in which the exchange starts"
    iterations = "iteration" if delay == 1 else "iterations"
    return f"{delay}, results are applied {delay} {iterations} after the exchange starts"


def schedule_statement(manifest: Manifest, index: int, workers: int) -> Schedule:
    """Return the schedule of a plan in which statement `index` governs MATRIX, whatever its selector is."""
    alone = structs.replace(manifest, bodies=(structs.replace(manifest.bodies[index], selector=None),))
    return schedule_plan(alone, [MATRIX], workers, rank=0)


def first_iteration(body: Body, phase_block: str) -> float:
    """Return the iteration in which a `phase` block begins. It is infinite for "", the time after the last block."""
    return next((s.first for s in body.statements if isinstance(s, PhaseBlock) and s.name == phase_block), math.inf)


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
    return [Parameter(n, name, shape, "f32", roles=_gpt2_roles(name)) for n, (name, shape) in enumerate(shapes.items())]


def _gpt2_roles(name: str) -> tuple[str, ...]:
    tables = {"wte.weight": ("embedding", "output", "tied"), "wpe.weight": ("embedding",)}
    vectors = tuple(role for role, part in (("bias", ".bias"), ("norm", "ln_")) if part in name)
    return tables.get(name) or vectors or ("transposed",)


def governed_parameters(manifest: Manifest, parameters: Sequence[Parameter]) -> list[Parameter]:
    """Return the parameters that match a statement of the plan, with new indices."""
    bodies = assign([body.selector for body in manifest.bodies], parameters)
    governed = [p for p, body in zip(parameters, bodies, strict=True) if body is not None]
    return [replace(p, index=index) for index, p in enumerate(governed)]


def bytes_per_parameter(
    manifest: Manifest, parameters: Sequence[Parameter], workers: int, per_host: int = 1
) -> tuple[float, ...]:
    """Return the fields of MemoryUse and their total, in bytes per element of the parameters that the plan governs.

    Each of the `workers` is a host with `per_host` processes.
    """
    governed = governed_parameters(manifest, parameters)
    hosts = Placement.of_size(workers * per_host, per_host) if per_host > 1 else None
    use = count_memory(manifest, governed, workers, 0, hosts) if governed else MemoryUse()
    elements = max(sum(p.elements for p in governed), 1)
    return tuple(size / elements for size in (*astuple(use), use.total))


def describe_memory(manifest: Manifest, parameters: Sequence[Parameter] | None, workers: Sequence[int]) -> str:
    """Return a table with a row for each number of workers. Without `parameters` the model is GPT-2."""
    model = "a model like GPT-2 in f32" if parameters is None else "this model"
    lines = [
        f"GPU memory that the plan adds to {model}, in bytes per parameter (DDP adds 4 in f32):",
        "    workers   states and residuals   in flight   saved   workspace   total",
    ]
    model_parameters = parameters or gpt2_parameters()
    for count in workers:
        if count <= MOST_WORKERS:
            states, in_flight, saved, workspace, total = bytes_per_parameter(manifest, model_parameters, count)
            figures = f"{states:>20.1f}   {in_flight:>9.1f}   {saved:>5.1f}   {workspace:>9.1f}   {total:>5.1f}"
            lines.append(f"    {count:>7}   {figures}")
    if manifest.only_compresses_gradients and manifest.compresses:
        total = bytes_per_parameter(manifest, model_parameters, 2, GPUS_OF_A_HOST)[-1]
        lines.append(
            f"The GPUs of a host divide this memory: on 2 hosts with {GPUS_OF_A_HOST} GPUs, each needs {total:.1f}."
        )
    return "\n".join(lines) + "\n"
