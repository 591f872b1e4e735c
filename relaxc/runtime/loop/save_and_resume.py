"""`AttachedPlan.save` and `AttachedPlan.resume`. state/checkpoint_folder.py describes the files."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from relaxc.errors import ExchangeError, RelaxError
from relaxc.log import logger
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.loop.attachment import Attachment
from relaxc.runtime.loop.replica_calls import gather_over_replica, shard_of
from relaxc.runtime.state import checkpoint_folder as files
from relaxc.runtime.state.carried_state import CarriedState, SavedPart, carry_saved
from relaxc.runtime.state.checkpoint import Checkpoint, renumbered
from relaxc.runtime.state.checkpoint_folder import Place, StoredCheckpoint
from relaxc.runtime.state.sharded_state import SHARD
from relaxc.runtime.state.training_state import TrainingState
from relaxc.schedule.nodes import local_sizes_of

T = TypeVar("T")


class FolderAccess:
    """The base class of `Save` and `Resume`. An object serves one call.

    Raises ExchangeError: RX0617 if the call is not possible now, RX0653 for an object that other members would lack.
    """

    def __init__(self, attachment: Attachment, folder: Path, extra: Mapping[str, Any], call: str) -> None:
        self._attachment, self._folder, self._call = attachment, folder, call
        self._failures, self._membership = attachment.connection.failures, attachment.options.membership
        if attachment.is_detached or attachment.iteration.paused or attachment.iteration.join.active:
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
        return Place(self._groups.rank, self._groups.workers, *shard_of(self._attachment.checked.parameters))

    def _gather_shards(self, value: T) -> list[T]:
        if self._membership is not None:
            return self._membership.replica.gather(value)
        return gather_over_replica(value, self._attachment.checked.parameters)

    def _gather(self, value: T) -> list[T]:
        """Return the `value` of each process, or an empty list if the view has ended."""
        of_replica, gathered = self._gather_shards(value), []
        if self._failures.view_ended:
            self._attachment.connection.groups.abort()  # the others would wait until this worker changes the view
        else:
            with self._attachment.collective(self._call):
                gathered = self._groups.gather(of_replica)
        self._failures.share_end_of_view()
        return [] if self._failures.view_ended else [each for of_worker in gathered for each in of_worker]

    def _share_errors(self, action: Callable[[], T], gather: Callable[[Any], list[Any]]) -> T:
        """Run an action with files. If it raises an error in one process, raise this error in all processes."""
        try:
            with _file_errors(self._folder):
                result = action()
        except RelaxError as error:
            gather([error.code, f"{self._place}: {error.message}", error.help])
            raise
        for code, message, help in filter(None, gather(None)):
            raise ExchangeError(code, message, help)
        return result


class Save(FolderAccess):
    def run(self) -> bool:
        """Write a checkpoint, and return whether all workers have finished it."""
        attachment, plan = self._attachment, None
        if not self._failures.view_ended:
            with self._attachment.collective(self._call):
                attachment.iteration.need_own_weights()
                plan = Checkpoint(attachment.scheduled, attachment.connection).state()
                attachment.iteration.equal_replicas.compare_now("before a save")
        is_finite = attachment.iteration.finite_values.all_are_finite()
        if self._membership is not None and not is_finite:
            self._failures.end_view("values aren't finite")  # the next handover replaces this worker's values
        answers = self._gather((attachment.progress.iterations, time.time(), is_finite, self._place.rank))
        if not answers or plan is None:
            return self._not_finished("the members are changing")
        for *_, is_finite, rank in answers:
            if not is_finite:
                raise ExchangeError(
                    "RX0701", f"the values of rank {rank} aren't finite, so they don't replace the last checkpoint",
                    "resume from that checkpoint, perhaps with a lower learning rate",
                )  # fmt: skip
        iteration, seconds, *_ = min(answers)  # the workers of an asynchronous plan are in different iterations
        checkpoint = self._folder / files.checkpoint_name(iteration, seconds)
        write = partial(self._write, checkpoint, plan)
        if self._membership is None:
            self._share_errors(write, self._gather)
        elif reason := self._write_as_member(write):
            return self._not_finished(reason)
        with _file_errors(self._folder):
            ahead = files.finish_checkpoint(checkpoint)
        if ahead:
            logger.warning(
                "%s is ahead of the run, so it is kept, and resume() would take it", self._folder / ahead[-1]
            )
        return True

    def _write(self, checkpoint: Path, plan: Mapping[str, Any]) -> None:
        from relaxc.runtime.state.distributed_checkpoint import write_state

        progress, place, schedule = self._attachment.progress, self._place, self._attachment.scheduled.schedule
        if place.workers != schedule.workers:
            plan = renumbered(plan, schedule.rank, place.rank, place.workers)
        state = self._training.sections() | {"plan": plan, "progress": [progress.iterations, progress.asked]}
        with files.new_part(checkpoint / str(place)) as part:
            write_state(state, part)

    def _write_as_member(self, write: Callable[[], None]) -> str:
        """Write this member's part. Return why the checkpoint is not finished, or an empty string.

        An error is raised only on the member that can't write.
        """
        try:
            with _file_errors(self._folder):
                write()
        except RelaxError:
            self._gather(f"{self._place} could not write its files")
            raise
        reasons = self._gather("")
        return next(filter(None, reasons), "") if reasons else "the members are changing"

    def _not_finished(self, reason: str) -> bool:
        logger.warning(
            "the checkpoint of iteration %d is not complete: %s", self._attachment.progress.iterations, reason
        )
        return False


class Resume(FolderAccess):
    def run(self) -> int:
        """Load the newest checkpoint, and return the iteration with which the loop continues."""
        if self._membership is None:
            self._resume_together()
        else:
            self._resume_as_member()
        return self._attachment.progress.iterations

    def _resume_together(self) -> None:
        attachment, place = self._attachment, self._place
        stored = self._share_errors(partial(files.stored_checkpoints, self._folder), self._gather)
        usable = {name: [0] if self._ranks_to_read(checkpoint) else [] for name, checkpoint in stored.items()}
        if (choice := self._choose(stored, usable, self._gather)) is None:
            return
        state = self._share_errors(partial(self._read_for_rank, stored[choice[0]]), self._gather)
        Checkpoint(attachment.scheduled, attachment.connection).load(state["plan"])
        self._load(state, place.rank < stored[choice[0]].workers)
        attachment.iteration.state_loaded({})
        attachment.iteration.equal_replicas.pre_iteration()  # now, since one worker may run the next forward alone
        if place.rank == place.shard == 0:
            logger.info("resumed from %s", stored[choice[0]].path)

    def _resume_as_member(self) -> None:
        """Load a checkpoint that is ahead of the run, and end the view. The handover gives it to the other members."""
        attachment, place = self._attachment, self._place
        stored = self._share_errors(partial(files.stored_checkpoints, self._folder), self._gather_shards)
        stored = {name: c for name, c in stored.items() if files.iteration_of(name) > attachment.progress.iterations}
        usable = {name: [r for r in range(c.workers) if c.parts_of(r, place)] for name, c in stored.items()}
        if (choice := self._choose(stored, usable, self._gather_shards)) is None:
            return
        name, ranks = choice
        rank = place.rank if place.rank in ranks else min(ranks)

        def read() -> tuple[dict[str, Any], CarriedState]:
            self._training.check(state := self._read(stored[name], rank))
            part = SavedPart(name, rank, stored[name].workers, state["plan"])
            return state, carry_saved(part, attachment.scheduled, attachment.connection)

        state, carried = self._share_errors(read, self._gather_shards)

        def load() -> CarriedState:
            self._load(state, rank == place.rank)
            return carried

        attachment.change_view(load)

    def _choose(
        self,
        stored: Mapping[str, StoredCheckpoint],
        usable: Mapping[str, list[int]],
        gather: Callable[[Any], list[Any]],
    ) -> tuple[str, Collection[int]] | None:
        """Return the name of the newest checkpoint that all processes can use, and the ranks that all can read.

        `usable` has, for each checkpoint, the saved ranks that this process can read. Without a membership each
        process reads other ranks, so `usable` has [0] if the process has the files that it needs, and else [].

        Raises ExchangeError (RX0703) if a newer checkpoint was finished, and some of its files are missing.
        """
        answers = gather([str(self._place), usable, [name for name, each in stored.items() if each.is_finished]])
        for name in sorted({name for _, found, _ in answers for name in found}, reverse=True):
            if common := set.intersection(*(set(found.get(name, ())) for _, found, _ in answers)):
                return name, common
            if any(name in finished for *_, finished in answers):
                place, found, _ = min(answers, key=lambda answer: len(answer[1].get(name, ())))
                older = max(filter(found.get, found), default="no checkpoint")
                raise ExchangeError(
                    "RX0703", f"{place} lacks files of the checkpoint {self._folder / name}, and has {older}",
                    "give each host the rank that it had, or copy the folders of all hosts into one; with another "
                    "number of workers or shards, each host needs all files",
                )  # fmt: skip
            logger.warning("%s is left out, since its save was interrupted", self._folder / name)
        return None

    def _ranks_to_read(self, checkpoint: StoredCheckpoint) -> Sequence[int]:
        """Return the saved ranks whose states this worker needs. The result is empty if files are missing."""
        place, everyone = self._place, range(checkpoint.workers)
        has_all = all(checkpoint.parts_of(rank, place) for rank in everyone)
        # The residuals of a hierarchy are divided anew if the nodes have another size.
        if checkpoint.workers != place.workers or (has_all and local_sizes_of(self._attachment.scheduled.manifest)):
            return everyone if has_all else ()
        return [place.rank] if checkpoint.parts_of(place.rank, place) else ()

    def _read_for_rank(self, checkpoint: StoredCheckpoint) -> dict[str, Any]:
        """Return the state that this worker continues with.

        With another number of workers, it has the plan's states of all saved workers, and the average of their weights.
        """
        own = self._place.rank % checkpoint.workers
        self._training.check(state := self._read(checkpoint, own))
        names = self._averaged_weights() if checkpoint.workers != self._place.workers else []
        sums: dict[str, Any] = dict.fromkeys(state["model"].keys() & names, 0)
        for rank in self._ranks_to_read(checkpoint):
            other = state if rank == own else self._read(checkpoint, rank, ["plan", "model"] if sums else ["plan"])
            state["plan"] |= other["plan"]
            for name in sums:
                sums[name] += other["model"][name].double()
        for name, total in sums.items():
            state["model"][name] = (total / checkpoint.workers).to(state["model"][name].dtype)
        return state

    def _averaged_weights(self) -> list[str]:
        """Return the names of the weights that may differ between the saved workers."""
        checked = self._attachment.checked
        trained = set() if checked.compiled.keeps_replicas_equal else set(map(id, checked.parameters.tensors))
        parameters = checked.training.model.named_parameters(remove_duplicate=False)
        return [name for name, parameter in parameters if id(parameter) in trained]

    def _read(self, checkpoint: StoredCheckpoint, rank: int, sections: Sequence[str] | None = None) -> dict[str, Any]:
        """Return the state of saved worker `rank`, as far as this shard needs it."""
        from relaxc.runtime.state.distributed_checkpoint import read_states

        parts = checkpoint.parts_of(rank, self._place)
        for part in parts:
            files.verify_part(part)
        states = read_states(parts, sections, self._training.layout)
        plan = {key: value for state in states for key, value in state["plan"].items() if not key.startswith(SHARD)}
        return states[self._place.shard % len(states)] | {"plan": plan}

    def _load(self, state: Mapping[str, Any], with_random_state: bool) -> None:
        self._training.load(state, with_random_state)
        progress = self._attachment.progress
        progress.iterations, progress.asked = state["progress"]
        if self._membership is not None:
            self._membership.iteration = progress.iterations


@contextmanager
def _file_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ExchangeError(
            "RX0704", f"a checkpoint in {folder} can't be written or read ({error})",
            "check the permissions and the free space; the last finished checkpoint is unchanged",
        ) from error  # fmt: skip
