"""With a plan that only compresses gradients, each process of a host exchanges its own host slice."""

from collections import Counter

import pytest
from cases import one_in

from relaxc.compiler import pipeline
from relaxc.plan.enums import ActionKind
from relaxc.plan.manifest import Manifest
from relaxc.plan.schedule.host_slices import HostSlices
from relaxc.plan.schedule.hosts_as_workers import Placement
from relaxc.plan.schedule.memory_use import planned_memory
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.predict.descriptions import describe_memory
from relaxc.predict.traffic import gpt2_parameters

GPT2 = gpt2_parameters()
SMALL = gpt2_parameters(layers=2, width=256, tokens=20_000, positions=256)
DEFAULT_PLANS = ["four_bits", "three_bits", "two_bits"]


def manifest_of(spec: str) -> Manifest:
    return pipeline.manifest_of(pipeline.read_spec(spec), {}, spec)


@pytest.mark.parametrize("spec", one_in(3, DEFAULT_PLANS))
@pytest.mark.parametrize("names", ["a" * 8 + "b" * 8, "abcabc", "aaaabb"])
def test_no_process_forwards_anything(spec: str, names: str) -> None:
    """A process sends its gradients to their owners, its slice's messages to other hosts, and its slice's result."""
    manifest, size = manifest_of(spec), sum(p.bytes for p in SMALL)
    messages: dict[ActionKind, Counter[tuple[int, ...]]] = {ActionKind.SEND: Counter(), ActionKind.RECEIVE: Counter()}
    for rank in range(len(names)):
        hosts = Placement.named(names, rank)
        slices = HostSlices(manifest, SMALL, hosts)
        whole = schedule_plan(manifest, SMALL, hosts.count, hosts.index)
        own = schedule_plan(manifest, SMALL, hosts.count, hosts.index, parts=slices.parts)
        fraction = 1 / hosts.smallest if hosts.matching else 0
        assert own.sent_bytes == pytest.approx(fraction * whole.sent_bytes, rel=0.02)
        of_host = slices.pieces([bucket.parameters for bucket in whole.buckets])
        within = [piece for each in of_host for piece in (each.reduce_scatter(), each.all_gather())]
        own_bytes = sum(part.bytes for part in slices.parts)
        assert sum(piece.sent for piece in within) == size - own_bytes + (len(hosts.local) - 1) * own_bytes
        for pieces, ranks in ((within, hosts.local), (own.pieces, hosts.matching)):
            for number, piece in enumerate(pieces):
                received = set()
                for action in (action for phase in piece.phases for action in phase if action.kind in messages):
                    ends = rank, ranks[action.peer]
                    if action.kind == ActionKind.RECEIVE:
                        received.add(action.buffer)
                        ends = ends[::-1]
                    else:
                        assert action.buffer not in received
                    messages[action.kind][*ends, number, action.tag, piece.buffers[action.buffer]] += 1
    assert messages[ActionKind.SEND] == messages[ActionKind.RECEIVE]


@pytest.mark.parametrize("spec", one_in(3, DEFAULT_PLANS))
@pytest.mark.parametrize("hosts", [2, 4, 16])
@pytest.mark.parametrize(("per_host", "limit"), [(1, 3.5), (8, 1.0)])
def test_the_memory_that_a_default_plan_adds_to_gpt2(spec: str, hosts: int, per_host: int, limit: float) -> None:
    use = planned_memory(manifest_of(spec), GPT2, hosts * per_host, per_host)
    assert use.total <= limit * sum(p.elements for p in GPT2)


def test_explain_gives_the_memory_of_a_host_slice() -> None:
    manifest = manifest_of("four_bits")
    each = planned_memory(manifest, GPT2, 16, 8).total / sum(p.elements for p in GPT2)
    assert f"on 2 hosts with 8 GPUs, each needs {each:.1f}" in describe_memory(manifest, None, [2])


@pytest.mark.parametrize(("names", "tail"), [("aabb", 1), ("a" * 8 + "b" * 8, 1), ("aaabb", None)])
def test_only_hosts_of_equal_size_overlap_on_a_side_stream(names: str, tail: int | None) -> None:
    """All processes must agree, since a side stream changes the order of their launches."""
    manifest = manifest_of("two_bits")
    buckets = [bucket.parameters for bucket in schedule_plan(manifest, GPT2, 2, 0).buckets]
    for rank in (0, len(names) - 1):
        overlapped = HostSlices(manifest, GPT2, Placement.named(names, rank)).overlapped_buckets(buckets)
        assert overlapped == (len(buckets) - tail if tail else 0)
