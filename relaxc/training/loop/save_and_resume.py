"""`AttachedPlan.save` and `AttachedPlan.resume`. state/checkpoint_folder.py describes the files."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch

from relaxc.errors import ExchangeError, RelaxError
from relaxc.log import logger
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.detection import own_socket
from relaxc.training.loop.attachment import Attachment
from relaxc.training.loop.replica_checks import has_nan, plan_is_finite
from relaxc.training.model.parameters import gather_over_replica, shard_of
from relaxc.training.state import checkpoint_folder as files
from relaxc.training.state.carried_state import CarriedState, SavedPart, carry_saved
from relaxc.training.state.checkpoint import SHARD, PlanState, renumbered, saved_workers
from relaxc.training.state.checkpoint_folder import Place, StoredCheckpoint
from relaxc.training.state.handover import depends_on_neighbours
from relaxc.training.state.handover_messages import broadcast_state, refuse_unsafe
from relaxc.training.state.training_state import TrainingState

FILE_TIMEOUT = 3600.0
"""Seconds after which a disk counts as hanging, unless the timeout of the run is longer."""
INTERVAL = 0.25
"""Seconds between two messages of a busy process."""
BUSY = "busy"

T = TypeVar("T")


class CheckpointAccess:
    """The base class of `CheckpointWriter` and `CheckpointReader`. An object serves one call.

    Raises ExchangeError: RX0617 if the call is not possible now, RX0653 for an object that a new member would lack.
    """

    def __init__(self, attachment: Attachment, folder: str | Path, extra: Mapping[str, Any], call: str) -> None:
        self._attachment, self._folder, self._call = attachment, files.address_of(folder), call
        self._failures, self._membership = attachment.connection.failures, attachment.options.membership
        if attachment.is_detached or attachment.iteration.paused or attachment.iteration.join:
            raise ExchangeError(
                "RX0617", f"{call} after detach(), or within consensus(), swap() or join()",
                "call it between two iterations, outside of these blocks",
            )  # fmt: skip
        attachment.iteration.refuse_if_skippable(call)
        training = attachment.checked.training
        shared = {id(item) for item in (*training.shared, training.scaler, training.model, *training.optimizers)}
        for name, item in extra.items():
            if self._membership is not None and id(item) not in shared:
                raise ExchangeError(
                    "RX0653", f"{call} got `{name}`, whose state a worker that joins the run would not receive",
                    f"pass it to attach as well: state=[{name}]",
                )  # fmt: skip
        self._training = TrainingState(attachment.checked, extra)

    @property
    def _groups(self) -> ProcessGroups:
        return self._attachment.remaining_groups

    @property
    def _place(self) -> Place:
        shard, shards = shard_of(self._attachment.checked.parameters)
        return Place(self._groups.rank, self._groups.workers, shard, shards, self._attachment.scheduled.grouping)

    def _gather_shards(self, value: T) -> list[T]:
        if self._membership is not None:
            return self._membership.replica.gather(value)
        return gather_over_replica(value, self._attachment.checked.parameters)

    def _gather(self, value: T) -> list[T]:
        """Return the `value` of each process, or an empty list if the view has ended."""
        shard_values, gathered = self._gather_shards(value), []
        if self._failures.view_ended:
            self._attachment.connection.groups.abort()  # the others would wait until this worker changes the view
        else:
            with self._attachment.collective(self._call):
                gathered = self._groups.gather(shard_values)
        self._failures.share_end_of_view()
        return [] if self._failures.view_ended else [each for values in gathered for each in values]

    def _with_files(self, action: Callable[[], T], gather: Callable[[Any], list[Any]]) -> T:
        """Run `action` in a thread of each process that `gather` reaches, and wait for all.

        Meanwhile the training threads gather their status: busy, done, or an error. If rank 0 writes for 1 s and rank 1
        for 60 s, rank 0 hears "busy" every 0.25 s, so none of its waits times out.

        If the action raises an error in one process, all processes raise an error. OSError becomes RX0704.
        """
        attachment, name = self._attachment, str(self._place)
        future: Future[T] = Future()
        arguments = action, future, attachment.checked.parameters.device
        threading.Thread(target=_run, args=arguments, name="relaxc files", daemon=True).start()
        limit = max(FILE_TIMEOUT, attachment.connection.groups.timeout.total_seconds())
        deadline = time.monotonic() + limit

        def is_busy() -> bool:
            wait([future], INTERVAL)
            own_socket().record_event(attachment.progress.iterations)
            return not future.done() and time.monotonic() < deadline

        def own_error() -> BaseException | None:
            error = future.exception() if future.done() else TimeoutError(f"it has taken more than {limit:g} s")
            return _file_error(self._folder, error) if isinstance(error, OSError) else error

        answers: list[Any] = [BUSY]
        try:
            while BUSY in answers:
                answers = gather(BUSY if is_busy() else _describe(own_error(), name))
        finally:
            while is_busy():  # even if a worker is lost, training must not change a tensor that is being written
                pass
        if (error := own_error()) is not None:
            raise error
        if failures := [answer for answer in answers if answer]:
            raise ExchangeError(*failures[0])
        return future.result()


def _run(action: Callable[[], T], future: Future[T], device: torch.device) -> None:
    try:
        if device.type == "cuda":
            torch.cuda.set_device(device)  # a new thread would use GPU 0
        future.set_result(action())
    except Exception as error:  # noqa: BLE001 - the training thread raises it
        future.set_exception(error)


def _describe(error: BaseException | None, name: str) -> list[Any] | None:
    if isinstance(error, RelaxError):
        return [error.code, f"{name}: {error.message}", error.help]
    return None if error is None else ["RX0704", f"{name} has failed with {error!r}", "look at its traceback"]


def _file_error(folder: str, cause: OSError) -> ExchangeError:
    error = ExchangeError(
        "RX0704", f"a checkpoint in {folder} can't be written or read ({cause})",
        "check the permissions and the free space; the last finished checkpoint is unchanged",
    )  # fmt: skip
    error.__cause__ = cause
    return error


class CheckpointWriter(CheckpointAccess):
    _has_written = False

    def run(self, keep: int | None) -> bool:
        """Write a checkpoint, and return whether all workers have finished it."""
        if keep is not None and (type(keep) is not int or keep < 1):
            raise ExchangeError("RX0607", f"keep={keep!r}", "pass a positive number of checkpoints, or None for all")
        attachment, plan = self._attachment, None
        if not self._failures.view_ended:
            with attachment.collective(self._call):
                plan = PlanState(attachment.scheduled, attachment.connection).state() | attachment.choice
                attachment.iteration.equal_replicas.compare_now("before a save")
        state = self._training.sections() | {"plan": plan or {}}
        if (not_finite := self._not_finite(state)) and self._membership is not None:
            self._failures.end_view("values aren't finite")  # the next handover replaces this worker's values
        answers = self._gather((attachment.progress.iterations, time.time(), not_finite, self._place.rank))
        if not answers or plan is None:
            return self._not_finished("the members are changing")
        for *_, not_finite, rank in answers:
            if not_finite:
                raise ExchangeError(
                    "RX0701", f"{not_finite} of rank {rank} aren't finite, so no checkpoint is written",
                    "resume from the last checkpoint, perhaps with a lower learning rate",
                )  # fmt: skip
        iteration, seconds, *_ = min(answers)  # the workers of an asynchronous plan are in different iterations
        name = files.checkpoint_name(iteration, seconds)
        try:
            self._with_files(partial(self._write, name, state), self._gather)
        except RelaxError as error:
            if self._membership is None or not self._has_written:  # in a membership, only the failed writer raises
                raise
            return self._not_finished(error.message)
        if self._failures.view_ended:
            return self._not_finished("the members are changing")
        self._with_files(partial(self._finish, name, keep), self._gather)
        return True

    def _not_finite(self, state: Mapping[str, Any]) -> str:
        """Return which values of `state` aren't finite, or an empty string."""
        if not self._attachment.iteration.finite_values.all_are_finite():
            return "the weights, buffers or optimizer states"
        if not plan_is_finite(state["plan"], self._attachment.checked.training):
            return "the plan's states or results in flight"
        return next((f"the values in `{name}`" for name, values in state["extra"].items() if has_nan(values)), "")

    def _write(self, name: str, state: dict[str, Any]) -> None:
        from relaxc.training.state.distributed_checkpoint import write_part

        for other, stored in files.stored_checkpoints(self._folder).items():
            if not stored.is_finished and other != name:  # its files may fill the space that this save needs
                files.remove(stored.path)
        progress, place, groups = self._attachment.progress, self._place, self._attachment.connection.groups
        if place.workers != groups.workers:
            state["plan"] = renumbered(state["plan"], groups.rank, place.rank, place.workers)
        write_part(state | {"progress": [progress.iterations, progress.asked]}, f"{self._folder}/{name}/{place}")
        self._has_written = True

    def _finish(self, name: str, keep: int | None) -> None:
        files.mark_finished(f"{self._folder}/{name}")
        files.remove_older(self._folder, name, keep)
        for other, stored in files.stored_checkpoints(self._folder).items():
            if stored.is_finished and files.iteration_of(other) > files.iteration_of(name):
                logger.warning("%s is ahead of the run, so it is kept, and resume() would take it", stored.path)

    def _not_finished(self, reason: str) -> bool:
        iteration = self._attachment.progress.iterations
        logger.warning("the checkpoint of iteration %d is not complete: %s", iteration, reason)
        return False


class Found(NamedTuple):
    """A checkpoint, and which workers can read which of its parts."""

    name: str
    stored: StoredCheckpoint
    workers: int
    """The number of workers that saved it."""
    readable: list[set[int]]
    """For each worker that resumes, the saved ranks whose files it has found intact."""
    damaged: list[str]
    """The files that some process has found damaged."""
    hosts: Sequence[int]
    """The host of each saved rank, if the same hosts are the workers of the checkpoint and of this run."""

    @property
    def ranks(self) -> set[int]:
        """The saved ranks whose files some worker can read."""
        return set().union(*self.readable)

    def source_of(self, rank: int) -> int:
        """Return `rank` if its files can be read, and else the lowest saved rank whose files can be read.

        A rank of the same host comes first, since the processes of a worker need equal optimizers and loss scales.
        """
        same_host = {other for other, host in enumerate(self.hosts) if host == self.hosts[rank]}
        return rank if rank in self.ranks else min((same_host & self.ranks) or self.ranks)

    @property
    def stand_ins(self) -> dict[int, int]:
        return {rank: self.source_of(rank) for rank in set(range(self.workers)) - self.ranks}


class CheckpointReader(CheckpointAccess):
    _has_other_workers = False
    """Whether the checkpoint has another number of processes than this run, or groups them into other workers."""

    def run(self) -> int:
        """Load the newest checkpoint that can be used, and return the iteration with which the loop continues."""
        if (found := self._choose()) is not None:
            resume = self._resume_together if self._membership is None else self._resume_as_member
            resume(found)
        return self._attachment.progress.iterations

    def _gather_readers(self, value: T) -> list[T]:
        """Return the `value` of each process that resumes with this one. A member resumes without the others."""
        return self._gather(value) if self._membership is None else self._gather_shards(value)

    def _choose(self) -> Found | None:
        """Return the newest checkpoint that can be used. A member takes only a checkpoint that is ahead of the run.

        Raises ExchangeError (RX0702, RX0703) if a save has finished and no checkpoint can be used.
        """
        stored = self._with_files(partial(files.stored_checkpoints, self._folder), self._gather_readers)
        own = [(name, max((p.run for p in c.parts), default=(0, 0)), c.is_finished) for name, c in stored.items()]
        listed = [each for entries in self._gather_readers(own) for each in entries]
        runs, errors = {name: run for name, run, _ in sorted(listed)}, []
        for name, (workers, grouping) in sorted(runs.items(), reverse=True):
            if self._attachment.choice:
                rung = files.saved_rung(stored[name]) if name in stored else -1
                self._attachment.take_saved_rung(max(self._gather(rung)))
            self._has_other_workers = (workers, grouping) != self._place.run
            if self._membership is not None and files.iteration_of(name) <= self._attachment.progress.iterations:
                return None
            found = self._examine(name, stored.get(name, StoredCheckpoint(f"{self._folder}/{name}")), workers)
            is_finished = any(other == name and finished for other, _, finished in listed)
            if self._is_usable(found, is_finished):
                if not found.stored.is_finished:
                    with suppress(OSError):  # the folder may be read-only
                        files.mark_finished(found.stored.path)  # so that the next save doesn't delete it
                return found
            if is_finished:
                errors.append(_unusable(found))
                logger.warning("%s, so it is left out", errors[-1].message)
                continue
            logger.warning("%s is left out, since its save was interrupted", found.stored.path)
            if abs(time.time() - files.seconds_of(name)) > FILE_TIMEOUT:  # else another run may still be writing it
                files.remove(found.stored.path)
        if errors:
            raise errors[0]
        return None

    def _examine(self, name: str, stored: StoredCheckpoint, workers: int) -> Found:
        """Verify the files that this worker needs. If any worker lacks files, each verifies all files that it has."""
        place, intact, damaged = self._place, list[int](), list[str]()
        placement = self._attachment.scheduled.worker_hosts
        hosts = () if placement is None or self._has_other_workers else placement.by_rank

        def verify(ranks: Collection[int]) -> Found:
            def read() -> None:
                for rank in ranks:
                    parts = stored.parts_of(rank, place)
                    if bad_files := [file for file in map(files.damaged_file, parts) if file]:
                        damaged.extend(bad_files)
                    elif parts:
                        intact.append(rank)

            self._with_files(read, self._gather_readers)
            answers = self._gather_readers((intact, damaged))
            by_worker = (answers[first : first + place.shards] for first in range(0, len(answers), place.shards))
            readable = [set.intersection(*(set(ranks) for ranks, _ in shards)) for shards in by_worker]
            return Found(name, stored, workers, readable, [file for _, each in answers for file in each], hosts)

        found = verify(needed := self._needed(place.rank, workers))
        readers = range(place.workers) if self._membership is None else [place.rank]
        if all(self._needed(rank, workers) <= has for rank, has in zip(readers, found.readable, strict=True)):
            return found
        return verify(set(range(workers)) - needed)

    def _needed(self, rank: int, workers: int) -> set[int]:
        """Return the saved ranks whose states worker `rank` needs. `workers` is the number of workers that saved."""
        if self._membership is not None:
            return {rank % max(workers, 1)}
        return set(range(workers)) if self._has_other_workers else {rank}

    def _is_usable(self, found: Found, is_finished: bool) -> bool:
        if not found.ranks or self._membership is not None:  # a handover completes the state of a member
            return bool(found.ranks)
        # With choco, rank 0 has a copy of rank 1's weights. The copy would be wrong if rank 1 got rank 2's state.
        has_copies = any(map(depends_on_neighbours, self._attachment.scheduled.manifest.bodies))
        return not found.stand_ins or (is_finished and not has_copies)

    def _resume_together(self, found: Found) -> None:
        attachment, place = self._attachment, self._place
        state = self._state_of_worker(found)
        is_regrouped = self._has_other_workers or bool(found.stand_ins)
        own_objects = self._differing_objects() if is_regrouped else set()
        PlanState(attachment.scheduled, attachment.connection).load(state["plan"], found.stand_ins)
        self._load(state, place.rank in found.ranks)
        attachment.iteration.state_loaded({})
        attachment.iteration.equal_replicas.compare_after_load()  # now, since one worker may run a forward alone
        if is_regrouped:
            own_objects |= self._differing_objects()
        attachment.connection.programs.show_result()
        if place.rank == place.shard == 0:
            _log_resume(found, own_objects)

    def _differing_objects(self) -> set[str]:
        """Return the names of the further objects whose states differ between the workers. Collective."""
        answers, shards = self._gather(self._training.object_checksums()), self._place.shards
        return {name for n, sums in enumerate(answers) for name in sums if sums[name] != answers[n % shards].get(name)}

    def _resume_as_member(self, found: Found) -> None:
        """Load a checkpoint, and end the view. The handover gives the checkpoint to the other members."""
        attachment, place = self._attachment, self._place
        rank = found.source_of(place.rank)
        state = self._with_files(partial(self._read, found, rank), self._gather_shards)
        assert self._membership is not None
        with self._membership.replica.together():
            self._training.check(state)
            part = SavedPart(found.name, rank, found.workers, state["plan"])
            carried = carry_saved(part, attachment.scheduled, attachment.connection)
        for file in found.damaged:
            logger.warning("the file %s is damaged or missing, so this member takes the files of rank %d", file, rank)

        def load() -> CarriedState:
            self._load(state, rank == place.rank)
            return carried

        attachment.change_view(load)
        attachment.connection.programs.show_result()

    def _state_of_worker(self, found: Found) -> dict[str, Any]:
        """Return the state that this worker continues with. It receives the states whose files it lacks.

        If 4 workers have saved and 2 resume, each gets the plan's states of all 4, and the average of their weights.
        All processes of a worker then take the optimizers and the GradScaler of the same saved process.
        """
        place, state, plan = self._place, dict[str, Any](), dict[str, Any]()
        sources = [[*map(found.source_of, self._needed(rank, found.workers))] for rank in range(place.workers)]
        own, lacking = found.source_of(place.rank % found.workers), {*sources[place.rank]} - found.readable[place.rank]
        averaged, sums = self._averaged_weights() if self._has_other_workers else [], dict[str, Any]()
        hosts, leader_state = self._attachment.scheduled.worker_hosts, dict[str, Any]()
        leader = found.source_of(hosts.local[0] % found.workers) if hosts and self._has_other_workers else own

        def add(rank: int, saved: dict[str, Any]) -> None:
            if rank == own:
                state.update(saved)
            if rank == leader:
                leader_state.update(saved)
            plan.update(saved["plan"])
            represented = [r for r, source in enumerate(sources[place.rank]) if source == rank]
            weight = _weight_in_average(saved["plan"], represented)
            for name in saved.get("model", {}).keys() & averaged:
                sums[name] = sums.get(name, 0) + saved["model"][name].double() * weight

        def read_own_files() -> None:
            for rank in sorted({*sources[place.rank]} - lacking):
                sections = ["plan", "model"] if averaged else ["plan"]
                add(rank, self._read(found, rank, None if rank in (own, leader) else sections))

        self._with_files(read_own_files, self._gather)
        for rank in sorted({r for needed, has in zip(sources, found.readable, strict=True) for r in {*needed} - has}):
            saved = self._share(found, rank)
            if rank in lacking:
                add(rank, saved)
        self._with_files(partial(self._training.check, state), self._gather)
        state["model"] |= {name: (total / found.workers).to(state["model"][name].dtype) for name, total in sums.items()}
        state["extra"] |= {key: each for key, each in leader_state["extra"].items() if "scaler" in key.split(",")}
        return state | {"plan": plan, "optimizers": leader_state["optimizers"]}

    def _share(self, found: Found, rank: int) -> dict[str, Any]:
        """Return the state of saved worker `rank` on all workers. The first worker that has its files sends it."""
        from relaxc.training.state.distributed_checkpoint import with_dtensors

        sender = next(worker for worker, ranks in enumerate(found.readable) if rank in ranks)
        is_sender = self._place.rank == sender
        saved = self._with_files(lambda: refuse_unsafe(self._read(found, rank)) if is_sender else {}, self._gather)
        with self._attachment.collective(self._call):
            saved = broadcast_state(saved, sender, self._groups)
        return with_dtensors(saved, self._training.layout)

    def _averaged_weights(self) -> list[str]:
        """Return the names of the weights that may differ between the saved workers."""
        checked = self._attachment.checked
        trained = set() if checked.compiled.keeps_replicas_equal else set(map(id, checked.parameters.tensors))
        parameters = checked.training.model.named_parameters(remove_duplicate=False)
        return [name for name, parameter in parameters if id(parameter) in trained]

    def _read(self, found: Found, rank: int, sections: Sequence[str] | None = None) -> dict[str, Any]:
        """Return the state of saved worker `rank`, as far as this shard needs it."""
        from relaxc.training.state.distributed_checkpoint import read_parts

        states = read_parts(found.stored.parts_of(rank, self._place), sections, self._training.layout)
        plan = {key: value for state in states for key, value in state["plan"].items() if not key.startswith(SHARD)}
        return states[self._place.shard % len(states)] | {"plan": plan}

    def _load(self, state: Mapping[str, Any], with_random_state: bool) -> None:
        self._training.load(state, with_random_state)
        self._attachment.iteration.continue_from(*state["progress"])
        if self._membership is not None:
            self._membership.iteration = self._attachment.progress.iterations


def _weight_in_average(plan: Mapping[str, Any], ranks: Sequence[int]) -> float:
    """Return the total weight of the saved `ranks` in an average in which all workers count equally.

    If rank 0 was one worker and ranks 1 to 3 were another, rank 0 has the weight 2, and each other rank has 2/3.
    """
    hosts = saved_workers(plan)
    return sum(len(hosts.by_rank) / (hosts.count * hosts.by_rank.count(hosts.by_rank[rank])) for rank in ranks)


def _unusable(found: Found) -> ExchangeError:
    remedy = "restore the files from a copy; to begin anew, delete the folder"
    if found.damaged:
        return ExchangeError("RX0702", f"the file {found.damaged[0]} of a checkpoint is damaged or missing", remedy)
    rank = min(set(range(found.workers)) - found.ranks, default=0)
    return ExchangeError("RX0703", f"no worker has the files of rank {rank} in {found.stored.path}", remedy)


def _log_resume(found: Found, own_objects: Collection[str]) -> None:
    logger.info("resumed from %s", found.stored.path)
    for file in found.damaged:
        logger.warning("the file %s is damaged or missing", file)
    for rank, source in found.stand_ins.items():
        logger.warning(
            "no worker has the files of rank %d in %s, so the state of rank %d takes their place, without compression "
            "errors", rank, found.stored.path, source,
        )  # fmt: skip
    for name in sorted(own_objects):
        logger.warning(
            "`%s` differs between the workers, but the checkpoint doesn't have one state of it for each worker. "
            "Workers may now read the same data or skip data: set its state anew after resume()", name,
        )  # fmt: skip
