"""The stages through which a case can pass. Each raises an exception if relaxc has a fault."""

import re
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import gpu
import numpy as np
from path_agreement import Script, compare_paths
from pool import Pool, WorkerError

import relaxc
from fuzzing import training
from fuzzing.case import STEPS, Case
from fuzzing.oracle import Oracle
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import emit
from relaxc.compiler.ir.program import Program
from relaxc.compiler.numerics.functions import Array
from relaxc.compiler.syntax.diagnostics import SpecError

Stage = Callable[[Case], object]
OK, REFUSED = "ok", "refused"
RANDOM_CODECS = r"dither|stochastic|chosen|natural|ternary|qsgd|randomk|modulo|relax weights.*8bit"
"""The random numbers of these codecs depend on a shard's position, so the interpreter matches only shard 0."""


class Fault(AssertionError):
    """A wrong result or a wrong error. The arguments are the kind of the fault and its details."""


class Refusal(Exception):
    """The plan has refused the model or the loop, before the first step has ended."""


class Verdict(NamedTuple):
    kind: str
    """OK, REFUSED, or a fault's signature. Equal signatures suggest the same cause."""
    details: str = ""

    @property
    def is_fault(self) -> bool:
        return self.kind not in (OK, REFUSED)


def verdict_of(stage: Stage, case: Case) -> Verdict:
    try:
        stage(case)
    except SpecError as error:
        return Verdict(REFUSED, f"{error.diagnostics[0].code}: {error.diagnostics[0].message}")
    except Refusal as refusal:
        return Verdict(REFUSED, str(refusal))
    except Fault as fault:
        return Verdict(*fault.args)
    except WorkerError as error:
        return Verdict(f"{error.kind} in a worker", str(error))
    except Exception as error:  # noqa: BLE001 - any other exception is a fault
        frame = traceback.extract_tb(error.__traceback__)[-1]
        return Verdict(f"{type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}", traceback.format_exc())
    return Verdict(OK)


def source(case: Case) -> None:
    """Generate the C++ and CUDA source."""
    checked = case.checked()
    emit(checked.program, pipeline.to_paths(checked.program), checked.summaries, "case", case.parameters)


def paths(case: Case) -> None:
    """Run the optimized paths in numpy, and compare them with the interpreter. Asynchronous rounds arrive at random."""
    drops = not re.search(r"ready_pairs|async\(", case.spec)
    parameters = [replace(p, shape=tuple(min(side, 6) for side in p.shape)) for p in case.parameters[:3]]  # for speed
    compare_paths(case.checked().program, parameters, case.loop.workers, 0, STEPS, lambda: Script(0, drops))


def workers(pool: Pool, device_type: str, case: Case) -> None:
    """Train on real workers, also from a checkpoint, and compare each step's weights with the interpreter's."""
    case = with_fixed_arrivals(case)
    loop, program = case.loop, case.checked().program
    plan = relaxc.compile(case.spec, model=training.Model(case))
    outcomes = pool.run(train, loop.workers * loop.processes_per_worker, case, plan, device_type)
    if device_type == "cuda" and (reports := gpu.take_reports()):
        raise Fault("the mock GPU has found a mistake", reports[0])
    errors = sorted((outcome.error for outcome in outcomes if outcome.error), key=lambda error: "RX060" in error)
    if errors:
        pool.close()  # The plans of these workers are still attached.
        if errors[0].startswith("RX04") and not outcomes[0].whole:
            raise Refusal(errors[0])
    if not compare_run(case, program, [outcome.whole for outcome in outcomes]):
        return
    if errors:
        raise Fault(errors[0].partition(":")[0], "\n".join(errors))
    if loop.resume and any(any(seen.is_skipped) for seen in outcomes[0].whole):
        # A checkpoint lacks the pending reports of non-finite gradients, so the resumed run may skip other steps.
        compare_run(case, program, [each.whole[: loop.resume] + each.resumed for each in outcomes])
        return
    for rank, outcome in enumerate(outcomes):
        for step, seen in enumerate(outcome.resumed, loop.resume):
            compare(seen.weights, outcome.whole[step].weights, "a resumed run differs", f"step {step}, rank {rank}")


def train(*arguments: Any) -> training.Outcome:
    """Call `training.train`. The pool renames its function's module, which would break pickling of `Outcome`."""
    return training.train(*arguments)


def with_fixed_arrivals(case: Case) -> Case:
    """Let each asynchronous round have fixed peers and take one iteration, so that the timing changes no result."""
    spec = re.sub(r"after async(\(.*?\))?", "after async(max = 1)", case.spec)
    return Case(case.loop, spec.replace("ready_pairs(ring)", "ring"))


def compare_run(case: Case, program: Program, by_rank: Sequence[list[training.Step]]) -> bool:
    """Compare the steps of all processes with the interpreter. Return False if the algorithm itself diverges."""
    processes = case.loop.processes_per_worker
    oracles = [Oracle(case, program, shard) for shard in range(2 if case.loop.sharded else 1)]
    for step, seen in enumerate(zip(*by_rank, strict=False)):
        for shard, oracle in enumerate(oracles):
            oracle.follow(seen[shard::processes])
        if any(any(each.is_skipped) for each in seen) and not any(oracle.has_seen_non_finite for oracle in oracles):
            raise Fault("the workers have non-finite gradients without a cause", f"step {step}")
        for rank, each in enumerate(seen):
            shard = rank % len(oracles)
            if shard == 0 or not re.search(RANDOM_CODECS, case.spec):
                wanted = oracles[shard].weights[rank // processes]
                compare(each.weights, wanted, "the workers differ from the interpreter", f"step {step}, rank {rank}")
        if not all(np.isfinite(weight).all() for each in seen for weight in each.weights):
            return False
    return True


def compare(found: Sequence[Array], wanted: Sequence[Array], fault: str, place: str) -> None:
    for index, (one, other) in enumerate(zip(found, wanted, strict=True)):
        if not np.array_equal(one, other, equal_nan=True):
            raise Fault(fault, f"{place}, parameter p{index}: by {np.abs(one - other).max():.3g}")
