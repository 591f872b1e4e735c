"""Embeddings are delayed as in late_gradients. These tests have none, so all gradients use 4 bits and no delay.

tests/worker/conformance/test_delay.py has a model with an embedding.
"""

from __future__ import annotations

from collections.abc import Iterator

from references import double_squeeze
from references.harness.codes import quadratic
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    return double_squeeze.rule(team, given, quadratic, route="auto")
