"""Finds the best rung of the ladder for a running script, in a process of its own.

Predicting the rungs takes seconds, and compiling a rung's kernels takes longer. A thread would take the GIL from the
training loop. The process runs `relaxc.cli.run.answer_inquiry`.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import weakref
from contextlib import ExitStack
from dataclasses import replace
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING

import msgspec

from relaxc.manifest import Manifest
from relaxc.protocol.parameters import Parameter

if TYPE_CHECKING:
    from relaxc.planner.ladder import Target

PROGRAM = "from relaxc.cli.run import answer_inquiry; answer_inquiry({parent})"
FAILED = -1
NOTABLE_FACTOR = 1.15
"""The smallest ratio of two times that counts as a difference. A smaller ratio may be noise or an error of a
prediction. The run switches only if a rung is predicted to reach a loss this many times as fast as the running plan."""
FASTEST_LINK = 400e9
"""The highest rate that is inferred for a link, in bits per second. The log doesn't print this rate."""
COPY_RATE = 100e9
"""The bits per second between a GPU and its host, for workers that offload."""


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """The running plan and its measurements. `computing` and `waiting` are in seconds per step.

    The workers' answers may differ slightly, since each has its own shards and has traced its own batch.
    """

    manifest: Manifest
    rung: int | None
    """The position of the running plan in the ladder, or None if the user has given the spec."""
    limit: int | None
    """The position of the last rung that the run may take, or None if the user has given the spec."""
    parameters: tuple[Parameter, ...]
    device: str
    offloads: bool
    hosts: int
    per_host: int
    computing: float
    waiting: float
    passes: float
    """The passes of a step with no_sync(), or else 1. An exchange can overlap only with the last pass."""
    latency: float
    spare_memory: int | None
    """The bytes that each process can take in addition to the memory of the running plan."""
    allows_programs: bool
    """False if the script has a `ScriptHabit`, which rules out plans with a delay or local steps."""
    has_momentum: bool
    ruled_out: tuple[int, ...]
    """The rungs that a worker could not build or attach, or on which the workers have disagreed."""
    architectures: tuple[str, ...]
    """The GPU architectures to compile for."""

    @property
    def slowdown(self) -> float:
        return 1 + self.waiting / self.computing


class BestRung(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a `Question`. If the process of the inquiry has failed, `rung` is `FAILED`."""

    rung: int
    name: str = ""
    description: str = ""
    """What the rung changes, and what it gains and costs, as sentences for the log."""
    offer: str = ""
    """Sentences for the log about a rung beyond the limit, if that rung would be much faster."""
    option: str = ""
    rate: float = 0.0
    """The rate of the link in bits per second, as inferred from the measured wait."""
    slowdown: float = 1.0
    """The predicted time of a step with this rung, divided by the time of computing."""
    gain: float = 1.0
    """How many times as fast the rung is predicted to reach a loss as the running plan, whose step is measured."""
    alone_is_faster: bool = False
    folder: str = ""
    """The folder of the compiled plan, if the run is going to switch to it."""
    error: str = ""


def answer(question: Question) -> BestRung:
    """Choose a rung. Workers that ask the same question get the same answer."""
    # The training process imports this module too, and may lack the dependencies of the compiler.
    from relaxc.planner import ladder

    specs = ladder.shipped().specs
    target, rate = _infer_target(question)
    spec = question.manifest.spec.removesuffix(".relax") if question.rung is None else specs[question.rung]
    running = ladder.predict_rung(spec, question.manifest, target)
    if question.spare_memory is not None:
        target = replace(target, free_memory=running.memory + max(question.spare_memory, 0))
    barred = [each for rung, each in enumerate(specs) if not _suits_run(question, rung, ladder.manifest_of(each))]
    choice = ladder.choose(target, dict.fromkeys(barred, "the run can't switch to it"), question.limit)

    # The planner may overestimate the running plan's step, for example with NCCL. So use the measured step.
    running = replace(running, step=question.computing + question.waiting)
    running_time_to_loss = running.time_to_loss if running.efficiency else running.step
    best = choice.best
    gain = 1.0 if best.spec == spec else running_time_to_loss / best.time_to_loss
    if question.rung is not None and (best.ruled_out or gain < NOTABLE_FACTOR):
        best, gain = running, 1.0
    faster = choice.much_faster_than(best.time_to_loss)
    return BestRung(
        rung=specs.index(best.spec),
        name=best.rung.name,
        description=best.description,
        offer="" if faster is None else faster.offer,
        option=best.option,
        rate=rate,
        slowdown=best.step / question.computing,
        gain=gain,
        alone_is_faster=replace(choice, best=best).alone_is_faster,
    )


def _infer_target(question: Question) -> tuple[Target, float]:
    """Return the model and the cluster that explain the measured times, and the link's rate in bits per second."""
    from relaxc.planner import ladder
    from relaxc.planner.network import network_from_rates
    from relaxc.planner.profile.profile import BACKWARD_SHARE, estimated_profile

    manifest, computing = question.manifest, question.computing
    backward = BACKWARD_SHARE * computing / question.passes
    profile = estimated_profile(question.parameters, computing, question.device, manifest.trace, backward)
    offload = COPY_RATE if question.offloads else None
    network = network_from_rates(FASTEST_LINK, question.latency, question.per_host, offload=offload)
    on_fastest_link = ladder.Target(profile, network, question.hosts * question.per_host)
    if (
        question.rung == 0
        and ladder.predict_rung("", manifest, on_fastest_link).step - computing > question.waiting / 2
    ):
        # The latency explains most of the wait, so the rate is unknown. If it is lower, the run can switch again.
        return on_fastest_link, FASTEST_LINK
    rate = min(ladder.link_rate(manifest, on_fastest_link, question.waiting), FASTEST_LINK)
    return replace(on_fastest_link, network=network.with_rate(rate)), rate


def _suits_run(question: Question, rung: int, manifest: Manifest) -> bool:
    """Whether the run may stay on a rung or switch to it. It never returns to an earlier rung."""
    if question.rung is not None and rung <= question.rung:
        return rung == question.rung
    if not question.has_momentum and any(body.compensates_delay for body in manifest.bodies):
        return False
    has_programs = any(body.program is not None for body in manifest.bodies)
    return rung not in question.ruled_out and (question.allows_programs or not has_programs)


class Inquiry:
    """Starts a process that answers a `Question`. The process ends when this object is deleted or the worker ends.

    The process has the worker's priority. With a lower priority, it would hardly run on a machine with busy cores.
    """

    def __init__(self, question: Question) -> None:
        self.question = question
        self._answer: BestRung | None = None
        try:
            self._start()
        except OSError as error:  # For example, the disk is full. The training can go on without an answer.
            self._answer = BestRung(rung=FAILED, error=str(error))

    def _start(self) -> None:
        program = [sys.executable, "-P", "-c", PROGRAM.format(parent=os.getpid())]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))}
        with ExitStack() as on_failure, TemporaryFile() as file:  # A full pipe would make the training loop wait.
            self._output = on_failure.enter_context(TemporaryFile())
            file.write(msgspec.json.encode(self.question))
            file.seek(0)
            self._process = subprocess.Popen(
                program, stdin=file, stdout=self._output, stderr=self._output, env=environment, process_group=0
            )
            on_failure.pop_all()
        weakref.finalize(self, _end, self._process, self._output, os.getpid())

    @property
    def answer(self) -> BestRung | None:
        """The answer, or None while the process works."""
        if self._answer is None and self._process.poll() is not None:
            self._output.seek(0)
            last = (self._output.read().splitlines() or [b"the process was killed"])[-1]
            try:
                self._answer = msgspec.json.decode(last, type=BestRung)
            except msgspec.DecodeError:
                self._answer = BestRung(rung=FAILED, error=last.decode(errors="replace"))
        return self._answer


def _end(process: subprocess.Popen[bytes], output: IO[bytes], parent: int) -> None:
    output.close()
    if os.getpid() == parent and process.poll() is None:  # A fork, such as a data loader, has a copy of the object.
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
