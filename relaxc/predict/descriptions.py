"""Puts the analysis of traffic.py into words, for `relaxc explain` and for editors."""

from collections.abc import Sequence

from relaxc.compiler.analysis.summary import BodySummary, split_gradient_exchange
from relaxc.compiler.ir.program import (
    EXACT,
    Body,
)
from relaxc.plan.extents import describe_extent
from relaxc.plan.manifest import Manifest
from relaxc.plan.parameters import Parameter
from relaxc.plan.routes import EXTREMES, ROUTES, WHEN
from relaxc.predict.traffic import GPUS_OF_A_HOST, Sent, bytes_per_parameter, gpt2_parameters, is_with_neighbours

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

MOST_WORKERS = 1024
"""The table leaves out larger runs, since scheduling their messages for the count would take too long."""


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
        if sent.pre_encoded:
            return WITH_ALL[0], result
        return (f"the values are sent exactly, as for a sum, and {result}",)
    is_gradient_exchange = exchange is split_gradient_exchange(body.statements)[0]
    if is_gradient_exchange and sent.codec is None:
        return ("each bucket is all-reduced as soon as its gradients are ready",)
    has_no_route = is_with_neighbours(sent) or sent.pre_encoded or sent.is_scalar
    if sent.codec is not None and not has_no_route:
        return ROUTES[exchange.route].describe(kind, WHEN if is_gradient_exchange else "each worker")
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
            f"A host's GPUs divide most of the total: on 2 hosts with {GPUS_OF_A_HOST} GPUs, each needs {total:.1f}."
        )
    return "\n".join(lines) + "\n"
