"""Makes sure that a plan averages the gradients in the tests of other projects, which know nothing of relaxc."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import loops
from waiting import HANG

from relaxc.attach.ddp_hook import DdpHook
from relaxc.autotune.model import AutotunedModel
from relaxc.autotune.tuner import Autotuner
from relaxc.base.run_environment import SPEC
from relaxc.predict.cost_model import Candidate
from relaxc.worker.worker import Worker

EXACT = Candidate("allreduce", "nothing changes", 32, 32, 32)


@contextmanager
def served_by_plans() -> Iterator[list[bool]]:
    """Fail if an exchange of DDP lacks a plan that it could have. Yield, for each exchange, whether it had a plan.

    The tests are too short for a trial, and expect exact means. So in automatic mode, each supported model switches to
    the plan `allreduce` after its first exchange.
    """
    served: list[bool] = []
    wait = DdpHook._wait

    def record_and_wait(hook: DdpHook) -> None:
        served.append(isinstance(hook.worker, Worker))
        wait(hook)

    with patch.object(Autotuner, "_update", _switch_to_exact_plan), patch.object(DdpHook, "_wait", record_and_wait):
        yield served
    assert all(served) or SPEC not in os.environ, "the named spec has missed an exchange"


def _switch_to_exact_plan(_autotuner: Autotuner, model: AutotunedModel) -> None:
    if not model.unsupported_reason:
        model.connect(EXACT, loops.plan(EXACT.spec), HANG)
        model.agreed.add(EXACT)
        model.switch(EXACT)
        assert isinstance(model.adapter.worker, Worker), model.failure_of(EXACT)
