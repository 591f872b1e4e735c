"""Decides what a run resumes from. Each way to load a state describes its load as a `Loaded`, and calls `decide`.

the ranks have loaded                       the run
a state of this spec, of any release        resumes with it
weights without such a state                starts the plan anew from these weights
different steps, or not all have loaded     raises RX0606; elastic members go on from the newest checkpoint
a checkpoint after an elastic attach        raises RX0606, unless it resumes
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from relaxc.errors import ExchangeError

NOTHING, WEIGHTS, CHECKPOINT = "loaded nothing", "only changed its weights", "loaded a checkpoint"
OTHER_WEIGHTS = "the model had other weights when the plan's state was saved"
STARTS_ANEW = "the plan starts anew from the weights in the model, since %s"
SAME_STEP = (
    "load the same step on all ranks. Without a shared disk, copy the newest checkpoint to each host, or let each host "
    'save its own: "Hosts without a shared disk" in the guide "Save and resume" shows how, for Lightning and Trainer'
)
LOAD_BEFORE_ATTACH = (
    "in elastic training, load the model and the optimizer before attach, and constrain weights after optimizer.step()"
)


class Loaded(NamedTuple):
    """What one process has loaded."""

    rank: int = 0
    what: str = NOTHING
    step: int = 0
    """The step of the plan's state, or 0 if the checkpoint lacks it."""
    optimizer_steps: int = 0
    exchanges: int | None = 0
    """The gradient exchanges of the plan's state. After DDP's join(), they are equal although the steps differ. They
    are None if the entry has no state, as when a rank saves right after DDP's join()."""
    problem: str = ""
    """Why the process has no state that fits the plan."""
    remedy: str = ""
    """The help text of RX0606. If it is set, `problem` is raised instead of restarting the plan."""
    is_own: bool = True
    """Whether this rank has saved the state itself."""
    saved_weights: Sequence[int] = ()
    weights: Sequence[int] = ()
    """Checksums of the weights in the model. Each must be among the `saved_weights` of some rank, at its position."""


class Ranks(Enum):
    """The processes that compare their loads."""

    SYNCHRONOUS = auto()
    ASYNCHRONOUS = auto()
    """Their steps differ, and so do their checkpoints."""
    ATTACHED = auto()
    """Elastic members after attach. Their plan can't start anew, since they can't all do so in the same step."""


class Decision(NamedTuple):
    why_anew: str
    """Why the plan starts anew from the weights. Empty if it resumes."""
    is_exact: bool
    """Whether each rank has its own state. Otherwise `for_any_worker` clears some compression errors."""


def decide(loads: Sequence[Loaded], ranks: Ranks) -> Decision:
    """Return how the run goes on. Raises ExchangeError (RX0606) if it can't."""
    if refused := next((each for each in loads if each.remedy), None):
        raise ExchangeError("RX0606", refused.problem, refused.remedy)
    has_steps = all(each.step for each in loads if each.what == CHECKPOINT)
    steps = [each.step if has_steps else each.optimizer_steps for each in loads]
    _refuse_difference(loads, [each.what for each in loads])
    exchanges = {each.exchanges for each in loads} - {None}
    has_equal_exchanges = len(exchanges) == 1 and all(exchanges)
    if ranks is not Ranks.ASYNCHRONOUS and not has_equal_exchanges:
        _refuse_difference(loads, [f"loaded step {step}" for step in steps])
    reason = next((each.problem for each in loads if each.problem), "")
    # A script may save the model only on rank 0, and torch.distributed.checkpoint may take each parameter from any.
    saved = {pair for each in loads for pair in enumerate(each.saved_weights)}
    if not reason and not all(saved.issuperset(enumerate(each.weights)) for each in loads):
        reason = OTHER_WEIGHTS
    if reason and ranks is Ranks.ATTACHED:
        raise ExchangeError("RX0606", reason, LOAD_BEFORE_ATTACH)
    return Decision(reason, all(each.is_own for each in loads))


def _refuse_difference(loads: Sequence[Loaded], texts: Sequence[str]) -> None:
    for other, text in zip(loads, texts, strict=True):
        if text != texts[0]:
            message = f"rank {loads[0].rank} has {texts[0]}, and rank {other.rank} has {text}"
            raise ExchangeError("RX0606", message, SAME_STEP)
