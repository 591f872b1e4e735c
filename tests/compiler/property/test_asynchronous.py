"""Random asynchronous programs with random arrival times: the interpreter and the compiled paths give the same bits."""

from __future__ import annotations

import pytest
from cases import examples
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from random_programs import Script, asynchronous_bodies, check_agreement

from relaxc.compiler.ir.program import Body, Program
from relaxc.compiler.syntax.diagnostics import SpecError

REFUSALS = {"RX0340", "RX0341", "RX0342", "RX0343"}


def agree(body: Body, workers: int, seed: int, drops: bool) -> None:
    try:
        check_agreement(
            Program((body,)), workers, seed, sizes=(9, 0, 17), iterations=8, arrivals=lambda: Script(seed, drops)
        )
    except SpecError as error:
        if not {d.code for d in error.diagnostics} <= REFUSALS:
            raise


SLOW = list(HealthCheck)


@pytest.mark.slow
@settings(max_examples=examples(25), suppress_health_check=SLOW)
@given(asynchronous_bodies(), st.integers(1, 4), st.integers(0, 2**20), st.booleans())
def test_fixed_peers(body: Body, workers: int, seed: int, drops: bool) -> None:
    agree(body, workers, seed, drops)


@pytest.mark.slow
@settings(max_examples=examples(12), suppress_health_check=SLOW)
@given(asynchronous_bodies(bounded=True), st.integers(1, 4), st.integers(0, 2**20))
def test_bounded_staleness(body: Body, workers: int, seed: int) -> None:
    agree(body, workers, seed, False)


@pytest.mark.slow
@settings(max_examples=examples(16), suppress_health_check=SLOW)
@given(asynchronous_bodies(ready=True), st.integers(2, 4), st.integers(0, 2**20))
def test_ready_pairs(body: Body, workers: int, seed: int) -> None:
    agree(body, workers, seed, False)
