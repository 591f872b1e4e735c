"""Where the steps of a loop with several models begin."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from relaxc.choice.observer import IDLE_STEPS, StepFinder


class Model:
    """Its optimizer is a text that has the model's letter."""

    worker = None

    def __init__(self, letter: str) -> None:
        self.letter, self.progress = letter, SimpleNamespace(iterations=0)
        self.updates = 0

    def is_updated_by(self, optimizer: Any) -> bool:
        return isinstance(optimizer, str) and self.letter in optimizer  # The finder also sees real optimizers.


class Loop:
    def __init__(self) -> None:
        self.finder, self.models = StepFinder[Any](), {letter: Model(letter) for letter in "ab"}

    def run(self, events: str) -> str:
        """Run events such as `a`, a pass of a model, and `AB`, a step of the optimizer of two models.

        Return the events with `|` before each pass that begins a step.
        """
        marked = []
        for event in events.split():
            if event.isupper():
                self.finder.after_update(event.lower())
            else:
                self.finder.add(self.models[event])
                marked += ["|"] * self.finder.before_pass(self.models[event])
            marked.append(event)
        return " ".join(marked)

    @property
    def trained(self) -> str:
        return "".join(model.letter for model in self.finder.models)


@pytest.mark.parametrize("step", ["a A", "a a a A", "a b AB", "a b A B", "a A b B", "a b b B b A"])
def test_a_step_begins_when_the_first_model_is_called_after_its_update(step: str) -> None:
    assert Loop().run(f"{step} " * 3) == " ".join([f"| {step}"] * 3)


@pytest.mark.parametrize(
    ("before", "step"), [("", "b a b B b A"), ("a b B " * 3 * IDLE_STEPS, "a b B A")], ids=["DCGAN", "after a pause"]
)
def test_no_step_begins_while_the_graph_of_another_trained_model_waits(before: str, step: str) -> None:
    loop = Loop()
    loop.run(before + f"{step} " * 2)
    assert loop.run(f"{step} " * 3) == " ".join([f"| {step}"] * 3)


def test_a_skipped_step_belongs_to_the_next_step() -> None:
    loop = Loop()
    assert loop.run("a A a a A a A") == "| a A | a a A | a A"
    assert loop.models["a"].progress.iterations == 3


def test_a_model_counts_as_trained_only_while_its_optimizer_steps() -> None:
    loop = Loop()
    loop.run("a b A " * 2)
    assert loop.trained == "a"
    loop.run("a b A B")
    assert loop.trained == "ab"
    loop.run("a b A " * (IDLE_STEPS + 1))
    assert loop.trained == "a"


@pytest.mark.parametrize("later_step", ["b B", "a b B"], ids=["ends", "pauses"])
def test_another_model_takes_over_when_the_first_one_no_longer_trains(later_step: str) -> None:
    loop = Loop()
    loop.run("a b A B " * 2 + f"{later_step} " * (2 * IDLE_STEPS + 3))
    assert loop.run(f"{later_step} " * 3).count("|") == 3 and loop.trained == "b"


def test_a_model_that_the_script_has_dropped_is_forgotten() -> None:
    loop = Loop()
    loop.run("a A a A")
    del loop.models["a"]
    assert loop.run("b B b B b B").count("|") == 2 and loop.trained == "b"
