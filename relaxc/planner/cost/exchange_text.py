"""Describes the exchanges of a program in sentences, for `relaxc explain` and for editors."""

from __future__ import annotations

from relaxc.compiler.analysis.summary import BodySummary
from relaxc.compiler.ir.program import ASYNC, EXACT, Body
from relaxc.planner.cost.spec_exchanges import Sent, is_with_neighbours, native_gradient
from relaxc.protocol.collectives.operations import WHEN
from relaxc.protocol.collectives.routes import ROUTES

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


def describe_exchange(body: Body, sent: Sent) -> tuple[str, ...]:
    """Describe the messages of an exchange: their senders, contents and receivers."""
    code = "" if sent.codec is None else sent.codec.text
    sentences = tuple(sentence.format(code=code) for sentence in _sentences(body, sent))
    return (*sentences, BETWEEN_TWO) if sent.exchange.has_open_route else sentences


def _sentences(body: Body, sent: Sent) -> tuple[str, ...]:
    """The sentences of an exchange, with {code} for the codec."""
    exchange, kind = sent.exchange, sent.exchange.kind
    is_native = exchange is native_gradient(body)
    if is_native and sent.codec is None:
        return ("each bucket is all-reduced as soon as its gradients are ready",)
    if sent.codec is not None and not (
        is_with_neighbours(sent) or sent.coded or sent.is_scalar or exchange.matrix_rank
    ):
        return ROUTES[exchange.route].describe(kind, WHEN if is_native else "each worker")
    return _sentences_without_route(sent)


def _sentences_without_route(sent: Sent) -> tuple[str, ...]:
    exchange, with_neighbours = sent.exchange, is_with_neighbours(sent)
    if exchange.matrix_rank:
        factors = f"two factors of rank {exchange.matrix_rank} of each matrix are all-reduced, one after the other"
        return (f"{factors}; their product is the {exchange.kind}",)
    if sent.is_scalar:
        return SCALARS_WITH_NEIGHBOURS if with_neighbours else SCALARS_WITH_ALL
    if sent.codec is None:
        return (f"an all-reduce computes the {exchange.kind} over all workers",)
    if sent.codec.guard is not None:
        return WITH_DECODE_CHECK
    if with_neighbours:
        return UNCOMPRESSED_WITH_NEIGHBOURS if sent.codec == EXACT else WITH_NEIGHBOURS
    return WITH_ALL


def describe_staleness(body: Body, summary: BodySummary) -> str:
    """Describe how many iterations pass between the start of an exchange and the use of its result."""
    delay = summary.staleness
    if delay == ASYNC:
        return "unlimited, each result is applied when it arrives"
    if summary.asynchronous:
        return f"at most {delay} iterations, each result is applied when it arrives"
    if delay == 0:
        return "0, results are applied in the iteration in which the exchange starts"
    iterations = "iteration" if delay == 1 else "iterations"
    if native_gradient(body) is not None:
        first = "the first iteration has" if delay == 1 else f"the first {delay} iterations have"
        return f"{delay}, gradients are applied {delay} {iterations} late; {first} none"
    return f"{delay}, results are applied {delay} {iterations} after the exchange starts"
