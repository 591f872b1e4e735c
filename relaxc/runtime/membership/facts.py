"""Facts that must be equal on all workers, such as the plan and the shapes of the parameters."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from itertools import zip_longest

import msgspec

from relaxc.errors import ExchangeError
from relaxc.runtime.membership.view import Member

Facts = Mapping[str, str | list[str]]
"""Facts are compared in their order. If a value is a list, an error names the first item that differs."""


def hash_of(facts: Facts) -> str:
    return hashlib.sha256(msgspec.json.encode(facts)).hexdigest()[:16]


def difference(left: str | Sequence[str], right: str | Sequence[str]) -> tuple[str, str] | None:
    """Return the first items in which two values of a fact differ, or None if the values are equal."""
    items = [[value] if isinstance(value, str) else value for value in (left, right)]
    return next(((a, b) for a, b in zip_longest(*items, fillvalue="none") if a != b), None)


def refusal(own: Member, facts: Facts, other: Member, other_facts: bytes) -> ExchangeError:
    """Return the error for a process that differs from `other`, a member of the run. `other_facts` is JSON."""
    if len(own.shards) != len(other.shards):
        kinds = [f"a replica of {len(m.shards)} shards" if m.shards else "one process" for m in (own, other)]
        return ExchangeError(
            "RX0740", f"this member is {kinds[0]}, and each member of the run is {kinds[1]}",
            "start all members with the same `sharded=` and `--nproc-per-node`, or give this one another `run=`",
        )  # fmt: skip
    if own.min_workers != other.min_workers:
        message = f"min_workers is {own.min_workers} here and {other.min_workers} in the run"
        return ExchangeError("RX0653", message, "give all workers the same number")
    try:
        of_run = msgspec.json.decode(other_facts, type=dict[str, str | list[str]])
    except (msgspec.DecodeError, ValueError):  # the store has lost them
        of_run = dict(facts)
    details = (
        f"{what}: the run has {items[0]}, the worker {items[1]}"
        for what in {**facts, **of_run}
        if (items := difference(of_run.get(what, []), facts.get(what, [])))
    )
    return ExchangeError(
        "RX0601", f"this worker differs in {next(details, 'its plan, model, optimizers or versions')}",
        "start it again with the plan, model, optimizers and versions of the others",
    )  # fmt: skip
