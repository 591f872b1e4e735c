"""The schedule of a plan for a model, a number of workers and one rank: all buckets, and their transfers.

`attach` and the predictor both use this schedule. Buckets are numbered in one sequence: the buckets of gradients, then
the buckets of programs.
"""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass

from relaxc.errors import ModelError
from relaxc.plan.manifest import Manifest, ProgramPlan, TransferPlan
from relaxc.plan.parameters import Parameter, assign, elements_before, warns_if_unmatched
from relaxc.plan.schedule.buckets import Bucket, make_buckets, stagger_offsets, with_grown_buckets
from relaxc.plan.schedule.routes import Peers, PeerSchedule, on_routes
from relaxc.plan.schedule.transfers import (
    Piece,
    TransferSchedule,
    schedule_transfer,
    stays_encoded,
    with_encoded_result,
)


class ScheduledBucket:
    """A bucket with its transfers.

    The program of a bucket of gradients has a single transfer, the gradient exchange, and no kernels or paths.
    """

    def __init__(
        self,
        index: int,
        bucket: Bucket,
        program: ProgramPlan,
        parameters: Sequence[Parameter],
        manifest: Manifest,
        workers: int,
        rank: int,
        first_tag: int,
    ) -> None:
        """The messages of the transfers get consecutive tags, from `first_tag` on."""
        self.index = index
        self.program = program
        self.workers = workers
        self.rank = rank
        self.body = bucket.body
        self.dtype = bucket.dtype
        self.group = bucket.group
        self.parameters = bucket.parameters
        self.members = tuple(parameters[p] for p in bucket.parameters)
        self._manifest = manifest
        self._first_peers = [
            PeerSchedule(t.exchange, workers, rank, manifest.seed).peers_at(0) for t in program.transfers
        ]
        self._first_tags = [first_tag]
        self.first_round: list[TransferSchedule] = []
        """The schedule of each transfer with the peers of its first round."""
        for number, peers in enumerate(self._first_peers):
            self.first_round.append(self._schedule(number, program.transfers[number], peers))
            self._first_tags.append(self.first_round[-1].next_tag)
        self.next_tag = self._first_tags[-1]
        """The first tag for the next bucket."""

    @property
    def holds_gradients(self) -> bool:
        """Whether this is a bucket of the gradient exchange, and not a bucket of a program."""
        return any(transfer.is_gradient_exchange for transfer in self.program.transfers)

    @property
    def elements(self) -> int:
        return sum(p.elements for p in self.members)

    def schedule(self, index: int, peers: Peers, on_demand: bool = False) -> TransferSchedule:
        """Schedule transfer `index` with these peers. With `on_demand`, a delayed result may stay encoded."""
        transfer = self.program.transfers[index]
        if on_demand and stays_encoded(transfer, self.workers):
            return self._schedule(index, with_encoded_result(transfer, self.workers), peers)
        is_first = peers == self._first_peers[index]
        return self.first_round[index] if is_first else self._schedule(index, transfer, peers)

    def _schedule(self, index: int, transfer: TransferPlan, peers: Peers) -> TransferSchedule:
        return schedule_transfer(
            transfer,
            self.members,
            self.index,
            self.workers,
            self.rank,
            self._manifest.piece_bytes,
            targets=peers.send_to,
            sources=peers.receive_from,
            first_tag=self._first_tags[index],
            avoids_rings=self._manifest.compresses,
        )


@dataclass(frozen=True, slots=True)
class Schedule:
    workers: int
    rank: int
    bodies: tuple[int, ...]
    """The index of the first body that matches each parameter."""
    gradient_buckets: tuple[ScheduledBucket, ...]
    """The buckets of the gradient exchange, in the order in which they are sent."""
    program_buckets: tuple[ScheduledBucket, ...]

    @property
    def buckets(self) -> tuple[ScheduledBucket, ...]:
        return self.gradient_buckets + self.program_buckets

    @property
    def pieces(self) -> Iterator[Piece]:
        """The pieces of the first round of all transfers. An all-reduce has no pieces."""
        yield from (piece for bucket in self.buckets for transfer in bucket.first_round for piece in transfer.pieces)

    @property
    def sent_bytes(self) -> int:
        """The bytes that leave this worker in one gradient exchange."""
        return sum(bucket.first_round[0].sent_bytes for bucket in self.gradient_buckets)


def schedule_plan(
    manifest: Manifest,
    parameters: Sequence[Parameter],
    workers: int,
    rank: int,
    groups: Sequence[Hashable] | None = None,
    parts: Sequence[Parameter] | None = None,
) -> Schedule:
    """Divide the parameters into buckets, and schedule the transfers of each bucket.

    Args:
        manifest: The plan.
        parameters: The trainable parameters of the model, in registration order.
        workers: The number of workers.
        rank: The worker whose messages are scheduled.
        groups: A key for each parameter. Parameters with different keys share no bucket of a program. By default the
            keys are the staggered offsets.
        parts: The host slice of each parameter that this process exchanges. By default it exchanges all
            elements. Statements and buckets always follow the whole parameters.

    Raises:
        ModelError: RX0401, if no statement matches a parameter.
    """
    manifest, bodies = with_grown_buckets(manifest, parameters, workers), match_bodies(manifest, parameters)

    def scheduled(
        buckets: Sequence[Bucket], programs: Sequence[ProgramPlan | None], first: int
    ) -> Iterator[ScheduledBucket]:
        programs = [program and on_routes(program, workers) for program in programs]
        tag = 0  # Any transfers of these buckets may be in flight together, so they need different tags.
        for index, bucket in enumerate(buckets, first):
            program = programs[bucket.body]
            assert program is not None
            result = ScheduledBucket(index, bucket, program, parts or parameters, manifest, workers, rank, tag)
            tag = result.next_tag
            yield result

    gradient_buckets, program_buckets = plan_buckets(manifest, parameters, bodies, workers, groups)
    of_gradients = tuple(scheduled(gradient_buckets, gradient_programs(manifest), 0))
    plans = [body.program for body in manifest.bodies]
    of_programs = tuple(scheduled(program_buckets, plans, len(of_gradients)))
    return Schedule(workers, rank, bodies, of_gradients, of_programs)


def plan_buckets(
    manifest: Manifest,
    parameters: Sequence[Parameter],
    bodies: Sequence[int],
    workers: int,
    groups: Sequence[Hashable] | None = None,
) -> tuple[tuple[Bucket, ...], tuple[Bucket, ...]]:
    """Return the buckets of gradients and the buckets of programs. The arguments are as for `schedule_plan`."""
    plans = [body.program for body in manifest.bodies]
    if groups is None:
        before, total = elements_before(parameters)
        groups = [stagger_offsets(plans[body], before[n], total, workers) for n, body in enumerate(bodies)]
    of_gradients = make_buckets(manifest, gradient_programs(manifest), parameters, bodies, [None] * len(bodies))
    return of_gradients, make_buckets(manifest, plans, parameters, bodies, groups)


def gradient_programs(manifest: Manifest) -> list[ProgramPlan | None]:
    """Return the gradient exchange of each body as a program with a single transfer, or None if the body has none."""
    return [ProgramPlan(transfers=(body.gradient,)) if body.gradient else None for body in manifest.bodies]


def match_bodies(manifest: Manifest, parameters: Sequence[Parameter]) -> tuple[int, ...]:
    """The index of the first body that matches each parameter. Raises ModelError (RX0401) where there is none."""
    bodies = assign([body.selector for body in manifest.bodies], parameters)
    missing = [p.name for p, body in zip(parameters, bodies, strict=True) if body is None]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        raise ModelError(
            "RX0401",
            f"no statement of {manifest.spec} matches parameter {missing[0]}{more}",
            "end the spec with a statement that has no selector, such as `relax gradients`",
        )
    return tuple(body for body in bodies if body is not None)


def unused_statements(manifest: Manifest, parameters: Sequence[Parameter]) -> list[str]:
    """Return the user's statements whose name or role selector matches no parameter."""
    if manifest.is_from_library:
        return []
    used = set(assign([body.selector for body in manifest.bodies], parameters))
    unused = (body for index, body in enumerate(manifest.bodies) if index not in used)
    return [body.statement for body in unused if warns_if_unmatched(body.selector)]
