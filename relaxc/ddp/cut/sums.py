"""Refuses a sum or an all-gather that counts the local parts of a tensor once for each replica.

A *term* is the tensor that one rank passes to a collective call. A term that comes from local parts is equal on the
ranks that have the same shard, whereas a loss differs between these ranks. So after the script has read a local part,
and until the next forward pass or the end of the next step, the ranks compare their terms.

The ranks share their terms through the store. Each rank writes its term before the script's call, and reads all terms
after that call has completed. So a check needs no collective call of its own, and it does no harm if only some ranks or
threads check a call.
"""

from __future__ import annotations

import json
import math
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from fractions import Fraction
from functools import cache, wraps
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch._compile import _disable_dynamo
from torch.distributed import _functional_collectives as functional
from torch.optim.optimizer import register_optimizer_step_post_hook

from relaxc.errors import ModelError

CHECKED_CALLS, CHECKED_ELEMENTS = 16, 256
"""How many calls are checked for each pair of a reading line and a summing line, and how many elements of each term.
The calls are limited because each check takes two round trips over the slow link."""
LIBRARIES = ("torch", "relaxc", "deepspeed", "transformers", "accelerate")
"""The packages that combine local parts over the right ranks. All other code counts as the script."""
FORWARDERS = (
    "torch.distributed", "torch.autograd.function", "torch._dynamo", "torch._compile", "deepspeed.comm", "accelerate",
    "typing_extensions", "warnings", __name__,
)  # fmt: skip
"""The modules that make a collective call for their caller.
`typing_extensions` and `warnings` are among them, since they wrap deprecated functions."""
METHODS = ("allreduce", "reduce", "allgather", "all_gather_single", "_allgather_base", "gather")
"""The methods of a process group that torch.distributed calls. Their last arguments are the term and the options."""


class Copies(NamedTuple):
    """Describes the copies of a local part.

    `peers` are the ranks that have this rank's shard. `remedy` says how to combine the parts of one replica.
    """

    peers: dist.ProcessGroup
    remedy: str


_last_read: tuple[str, Copies] | None = None
_calls = Counter[tuple[str, str]]()


def check_after(place: str, copies: Copies) -> None:
    """Check the next collective calls of the script, since its line `place` has read a local part."""
    global _last_read  # noqa: PLW0603
    _last_read = place, copies


def stop_checks(*_: Any) -> None:
    """Stop checking calls until the next read. The arguments are ignored, so this function can serve as any hook."""
    global _last_read  # noqa: PLW0603
    _last_read = None


def is_script(frame: FrameType) -> bool:
    """Whether `frame` belongs to the script. Code that torch.compile has generated has no module."""
    return frame.f_globals.get("__name__", "torch").partition(".")[0] not in LIBRARIES


def place_of(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


@cache
def watch_collectives() -> None:
    """Patch torch's sums and all-gathers. Methods are patched, since a script may import the functions by name."""
    register_optimizer_step_post_hook(_disable_dynamo(stop_checks))
    for name in filter(vars(dist.ProcessGroup).__contains__, METHODS):
        setattr(
            dist.ProcessGroup,
            name,
            _disable_dynamo(_with_check(getattr(dist.ProcessGroup, name), _parse_method)),
        )
    for name in filter(vars(functional).__contains__, ("all_reduce", "all_gather_single", "all_gather_tensor")):
        setattr(functional, name, _with_check(getattr(functional, name), _parse_function))


def _parse_method(group: dist.ProcessGroup, *args: Any, **_: Any) -> tuple[Any, Any, str]:
    """Return the group, the term and the operation of a call."""
    term, options = (None, None, *args)[-2:]
    operation = options.reduceOp.op.name if hasattr(options, "reduceOp") else "gather"
    return group, term[0] if isinstance(term, list) and term else term, operation.lower()


def _parse_function(self: Any, reduceOp: Any = 0, group: Any = None, tag: str = "", **_: Any) -> tuple[Any, Any, str]:  # noqa: N803 - torch's names
    found = dist.distributed_c10d._resolve_process_group(functional._resolve_group_name(group, tag))  # type: ignore[attr-defined]  # noqa: SLF001
    return found, self, reduceOp.lower() if isinstance(reduceOp, str) else "gather"


def _with_check(collective: Callable[..., Any], describe: Callable[..., tuple[Any, Any, str]]) -> Callable[..., Any]:
    @wraps(collective)
    def replaced(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or (read := _last_read) is None:
            return collective(*args, **kwargs)
        return _check(lambda: collective(*args, **kwargs), *read, *describe(*args, **kwargs))

    return replaced


def _check(call: Callable[[], Any], read: str, copies: Copies, group: Any, term: Any, operation: str) -> Any:
    """Make a collective call, and raise ModelError (RX0496) if its terms come from local parts."""
    caller = sys._getframe()  # noqa: SLF001
    while caller.f_globals.get("__name__", "").startswith(FORWARDERS) and caller.f_back:
        caller = caller.f_back
    is_float = type(term) is torch.Tensor and term.is_floating_point() and term.layout == torch.strided
    if not (is_script(caller) and is_float and operation in ("sum", "avg", "gather")):
        return call()
    if group.size() == 1:  # The script has combined its replica's parts, so later terms may be of whole tensors.
        stop_checks()
    _calls[read, place_of(caller)] += 1
    ranks, peers = (set(dist.get_process_group_ranks(each)) for each in (group, copies.peers))
    if len(ranks & peers) == 1 or _calls[read, place_of(caller)] > CHECKED_CALLS:
        return call()
    result, terms = _call_and_share(call, group, term.detach().flatten()[:CHECKED_ELEMENTS], min(peers))
    if len(terms) == len(ranks) and _come_from_parts(terms, operation):
        raise ModelError(
            "RX0496",
            f"{place_of(caller)} combines a value of the local shards over {len(ranks)} ranks, after {read} has read "
            f"them. --shards has made {len(peers)} replicas, so each shard would count that many times",
            f"{copies.remedy}. Otherwise leave out --shards",
        )
    return result


def _call_and_share(call: Callable[[], Any], group: Any, term: torch.Tensor, shard: int) -> tuple[Any, list[Any]]:
    """Return the result of `call`, and the shard and the term of each rank that checks this call."""
    store = dist.distributed_c10d._get_process_group_store(group)  # noqa: SLF001 - there is no public name
    key, lines = "", []
    with suppress(RuntimeError):  # Only Gloo and NCCL count their calls.
        key = f"relaxc/terms/{group._get_sequence_number_for_group()}"  # noqa: SLF001
        store.append(key, json.dumps([group.rank(), shard, term.tolist()]) + "\n")  # type: ignore[attr-defined]
        store.check([key])  # Waits until the store has the term, which `append` alone doesn't do.
    result = call()
    if hasattr(result, "wait"):
        result.wait()
    term.cpu()  # Waits until a GPU has finished the call. All ranks have then written their terms.
    with suppress(RuntimeError):  # The store ends with rank 0.
        lines = store.get(key).splitlines() if key else []
    return result, list({rank: rest for rank, *rest in map(json.loads, lines)}.values())


def _come_from_parts(terms: list[tuple[int, list[float]]], operation: str) -> bool:
    """Whether an element of the terms depends only on the rank's shard, and is unlikely to do so by chance."""
    shards = [shard for shard, _ in terms]
    elements = list(zip(*(values for _, values in terms), strict=False))
    equal = [values for values in elements if len(set(zip(shards, values, strict=True))) == len(set(shards))]
    if len(set(shards)) > 1:  # A value that is equal on all ranks belongs to the whole model.
        equal = [values for values in equal if len(set(values)) > 1]
    elif operation != "sum" or len(equal) < len(elements):  # With one shard, such a value looks like a local part.
        return False
    return not all(_is_common_value(value) for values in equal for value in values)


def _is_common_value(value: float) -> bool:
    """Whether ranks often have this value by chance, as with a count, an accuracy, a constant or a loss in bf16."""
    if not math.isfinite(value) or value.is_integer() or value == torch.tensor(value, dtype=torch.bfloat16).item():
        return True
    ratio = Fraction(abs(value)).limit_denominator(10_000)
    return ratio.numerator * ratio.denominator < 100_000 and math.isclose(ratio, abs(value), rel_tol=2e-7)
