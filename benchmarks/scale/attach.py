"""Estimates the memory of the values that a rank decodes in `attach`, for a model with the tensors of Llama 3 8B.

Real ranks attach `two_bits` to a narrow model with these tensors. Each rank contributes one value to each gather, so
the result for 8 ranks is scaled to 1,024. The messages of a schedule enter these values only as one hash, whose size is
recorded for the real schedule of 1,024 replicas.
"""

import tracemalloc
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import msgspec
import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.scale.crowd import crowded
from benchmarks.support.results import Results, Row
from benchmarks.support.workers import on_workers
from relaxc.comm.process_groups import ProcessGroups
from relaxc.plan.enums import ActionKind
from relaxc.plan.parameters import largest_part
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.worker.setup.message_hashes import hash_messages

RESULTS = Results.beside(__file__)
SPEC, REPLICAS, SHARDS, REAL_RANKS = "two_bits", 1024, 8, 8
NARROWER = 256
"""The real ranks divide each side of a tensor by this number."""


def llama_shapes() -> list[tuple[int, ...]]:
    width, inner, shared, tokens = 4096, 14336, 1024, 128256
    attention = [(width, width), (shared, width), (shared, width), (width, width)]
    block = [*attention, (inner, width), (inner, width), (width, inner), (width,), (width,)]
    return [(tokens, width), *block * 32, (width,), (tokens, width)]


def decoded_bytes(plan: relaxc.Plan) -> int:
    """Attach the plan, and return the memory of the Python objects that this rank has decoded for each rank."""
    model = nn.ParameterList(torch.zeros([side // NARROWER for side in shape]) for shape in llama_shapes())
    gather, gathered = ProcessGroups.gather, []

    def recorded_gather(groups: ProcessGroups, value: Any) -> list[Any]:
        gathered.append(msgspec.msgpack.encode(answers := gather(groups, value)))
        return answers

    with patch.object(ProcessGroups, "gather", recorded_gather):
        relaxed = plan.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
    relaxed.detach()
    tracemalloc.start()
    _decoded = [msgspec.msgpack.decode(answers) for answers in gathered]
    return tracemalloc.get_traced_memory()[0] // dist.get_world_size()


def count() -> Row:
    plan = relaxc.compile(SPEC)
    with crowded():
        for_each_rank = on_workers(partial(decoded_bytes, plan), REAL_RANKS)
    parameters = [largest_part(index, str(index), shape, "f32", SHARDS) for index, shape in enumerate(llama_shapes())]
    parameters[0] = replace(parameters[0], roles=("embedding",))
    schedule = schedule_plan(plan.manifest, parameters, REPLICAS, rank=0)
    actions = (action for piece in schedule.pieces for phase in piece.phases for action in phase)
    return {
        "messages": sum(action.kind in (ActionKind.SEND, ActionKind.RECEIVE) for action in actions),
        "bytes_of_hash": len(msgspec.msgpack.encode(hash_messages(schedule).balance)),
        "decoded_bytes": for_each_rank * REPLICAS,
    }


def measure() -> None:
    RESULTS.measure(count, spec=SPEC, replicas=REPLICAS, shards=SHARDS)
