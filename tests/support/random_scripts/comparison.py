"""Compares a script under `relaxc run` with the same script under plain torch."""

import itertools

import numpy as np
from fuzzing.stages import Fault, Refusal
from pool import Pool, WorkerError

from random_scripts.running import patch_torch, run_script, with_relaxc
from random_scripts.script import COMPRESSED, EXACT, Outcome, Script

TOLERANCE = 1e-6
MAX_RANKS = 4
MAX_ATTEMPTS = 8
"""A random line may be invalid under plain torch too. Such lines are removed, with at most this many attempts."""
SCRIPTS_PER_POOL = 25
"""torch's caches keep the process groups of earlier scripts, whose idle threads slow all later scripts."""


class Comparison:
    """Runs scripts with and without relaxc. It needs two pools, since the patches of `relaxc run` can't be undone."""

    def __init__(self, device: str = "cpu") -> None:
        self._device, self._plain, self._patched = device, Pool(), Pool()
        self._checks = itertools.count(1)
        self.scripts_with_plan = 0
        """The number of scripts that have passed `check`, and have trained with a plan."""

    def with_torch(self, script: Script) -> list[Outcome]:
        return self._plain.run(run_script, script.ranks, script, self._device)

    def with_relaxc(self, script: Script) -> list[Outcome]:
        if not self._patched._workers:
            self._patched.run(patch_torch, MAX_RANKS)
        return self._patched.run(with_relaxc, script.ranks, script, self._device)

    def check(self, script: Script) -> None:
        """Raise Fault if relaxc changes what the script does, and Refusal if a named spec raises an error code."""
        if next(self._checks) % SCRIPTS_PER_POOL == 0:
            self.close()  # A pool starts new workers when it needs them.
        for _ in range(MAX_ATTEMPTS):
            try:
                expected = self.with_torch(script)
            except WorkerError as error:
                raise Refusal(f"torch crashes: {error}") from None
            if not (failed := [outcome.line for outcome in expected if outcome.error]):
                self.scripts_with_plan += self.compare(script, expected)[0].exchanges > 0
                return
            if min(failed) == len(script.lines) - 2:
                raise Refusal("torch fails in the last backward pass")
            script = script.without(min(failed))
        raise Refusal("torch raises too many errors")

    def compare(self, script: Script, expected: list[Outcome] | None = None) -> list[Outcome]:
        """Like `check`, for a script that torch must accept. Return the outcomes with relaxc."""
        expected = expected or self.with_torch(script)
        assert not expected[0].error, expected[0].error
        found = self.with_relaxc(script)
        if failed := sorted((each for each in found if each.error), key=cause_first):
            if script.switches is None and failed[0].code:
                raise Refusal(failed[0].error.strip().rpartition("Error: ")[2])
            raise Fault(f"relaxc raises {failed[0].code or 'an error without a code'}", failed[0].error)
        distance = max(np.abs(a.weights - b.weights).max() for a, b in zip(found, expected, strict=True))
        if script.spec == EXACT and not distance <= TOLERANCE:
            if not are_equal(expected) and any("the plan restarts" in line for line in found[0].log):
                raise Refusal("torch's replicas differ, as after join(), and a new optimizer makes them equal")
            raise Fault("the weights differ from torch's", f"by {distance:.2g}\n" + "\n".join(found[0].log))
        if script.spec == COMPRESSED and are_equal(expected) and not are_equal(found):
            raise Fault("the replicas differ", "\n".join(found[0].log))
        if script.switches is None and not found[0].exchanges:
            raise Fault("the spec has no effect", "\n".join(found[0].log))
        return found

    def close(self) -> None:
        self._plain.close()
        self._patched.close()


def cause_first(outcome: Outcome) -> tuple[bool, int, bool]:
    """Order the ranks' errors. With a delay, a rank can miss a failed rank (RX0603) at an earlier line."""
    return outcome.code == "RX0603", outcome.line, not outcome.code


def are_equal(outcomes: list[Outcome]) -> bool:
    return all(np.array_equal(outcome.weights, outcomes[0].weights) for outcome in outcomes)
