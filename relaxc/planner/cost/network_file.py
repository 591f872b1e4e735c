"""cluster.json: a network as measured by `relaxc probe`. Times are in seconds, sizes in bytes and elements."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from relaxc.errors import ModelError, UsageError
from relaxc.planner.cost.network import CodecCost, LinearCost, Network
from relaxc.units import wrong_loss, wrong_workers

FORMAT = 1
MAX_FIXED, MAX_EACH = 60.0, 1.0
"""Seconds. Larger costs are taken for a mistake in the file."""


class PairFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    sender: int
    receiver: int
    link: LinearCost


class NetworkFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The JSON form of network.Network. `codings` are its codec_costs."""

    link: LinearCost
    format: int = 0
    workers: int | None = None
    per_machine: int = 1
    inner: LinearCost | None = None
    pairs: tuple[PairFile, ...] = ()
    reduce: LinearCost | None = None
    codings: dict[str, CodecCost] = {}
    wire: LinearCost = LinearCost(0.0, 0.0)
    loss: float = 0.0
    connections: dict[int, float] = {}
    offload: LinearCost | None = None


def encode_network(network: Network) -> bytes:
    file = NetworkFile(
        network.link, FORMAT, network.workers, network.per_machine, network.inner,
        tuple(PairFile(sender, receiver, cost) for (sender, receiver), cost in sorted(network.pairs.items())),
        network.reduce, dict(sorted(network.codec_costs.items())), network.wire,
        network.loss, dict(sorted(network.connections.items())), network.offload,
    )  # fmt: skip
    return msgspec.json.format(msgspec.json.encode(file), indent=2) + b"\n"


def write_network(path: Path, network: Network) -> None:
    """Write the file atomically. Raises UsageError where it can't be written."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        try:
            temporary.write_bytes(encode_network(network))
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)
    except OSError as error:
        raise UsageError(f"can't write {str(path)!r}: {(error.strerror or str(error)).lower()}") from error


def read_network(path: Path) -> Network:
    """Raises ModelError (RX0441) where the file can't be read or is not a valid network."""
    try:
        raw = path.read_bytes()
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise ModelError("RX0441", f"can't read the network {path}: {reason}", _measure_again(path)) from error
    return decode_network(raw, path)


def decode_network(raw: bytes, path: Path) -> Network:
    try:
        file = msgspec.json.decode(raw, type=NetworkFile)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _error(raw, path, str(error).lower()) from error
    if file.format != FORMAT:
        raise _error(raw, path, f"its format is {file.format}, not {FORMAT}", "format")
    for problem, key in _problems(file):
        raise _error(raw, path, problem, key)
    pairs = {(pair.sender, pair.receiver): pair.link for pair in file.pairs}
    return Network(
        file.link,
        file.workers,
        file.per_machine,
        file.inner,
        pairs,
        file.reduce,
        file.codings,
        str(path),
        file.wire,
        file.loss,
        file.connections,
        file.offload,
    )


def require_workers(network: Network, workers: int) -> None:
    """Raises ModelError (RX0442) where `network` has another number of workers, or where nodes would not be full."""
    if (problem := wrong_workers(workers, network.per_machine)) is not None:
        raise ModelError("RX0442", problem, "give a positive multiple of per_machine")
    if network.workers is None or network.workers == workers:
        return
    where = network.source or "the network"
    path = Path(where)
    if path.is_file():
        where += _line_of(path.read_bytes(), "workers")
    raise ModelError(
        "RX0442",
        f"{where} describes {network.workers} workers, not {workers}",
        f"use --workers {network.workers}, or give a network with {workers} workers",
    )


def _problems(file: NetworkFile) -> Iterator[tuple[str, str]]:
    if (problem := wrong_workers(file.workers, file.per_machine)) is not None:
        yield problem, "per_machine" if file.workers else "workers"
    for key, cost in _costs(file):
        if not (0 <= cost.fixed <= MAX_FIXED and 0 <= cost.each <= MAX_EACH):
            yield f"{key} can't cost {cost.fixed:g} s and {cost.each:g} s for each byte or element", key
    if file.link.each == 0:
        yield "the bytes of a link must take time", "link"
    if wrong_loss(file.loss) is not None:
        yield f"a link can't lose {100 * file.loss:g} % of its packets", "loss"
    if any(number < 1 or not share > 0 for number, share in file.connections.items()):
        yield "a number of connections has no valid time", "connections"
    count = math.inf if file.workers is None else file.workers
    for pair in file.pairs:
        if (
            pair.sender == pair.receiver
            or not 0 <= min(pair.sender, pair.receiver) <= max(pair.sender, pair.receiver) < count
        ):
            yield f"{pair.sender} and {pair.receiver} are not two workers", "pairs"


def _costs(file: NetworkFile) -> Iterator[tuple[str, LinearCost]]:
    yield "link", file.link
    yield "wire", file.wire
    for key, cost in (("inner", file.inner), ("reduce", file.reduce), ("offload", file.offload)):
        if cost is not None:
            yield key, cost
    for pair in file.pairs:
        yield "pairs", pair.link
    for coding in file.codings.values():
        yield "codings", coding.encode
        yield "codings", coding.decode


def _error(raw: bytes, path: Path, problem: str, key: str = "") -> ModelError:
    return ModelError("RX0441", f"{path}{_line_of(raw, key)} is not a network: {problem}", _measure_again(path))


def _measure_again(path: Path) -> str:
    return f"measure again: torchrun ... -m relaxc probe -o {path}"


def _line_of(raw: bytes, key: str) -> str:
    """The first line with that key, such as `:3`."""
    lines = raw.decode(errors="replace").splitlines()
    return next((f":{n}" for n, line in enumerate(lines, 1) if key and f'"{key}"' in line), "")
