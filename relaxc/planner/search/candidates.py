"""Candidates for what a spec leaves open: the text, the manifest and the parameters of each choice."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from relaxc import pipeline
from relaxc.compiler.check.check import check
from relaxc.compiler.check.rewrite import Alternative, Choice, with_choices, with_codec
from relaxc.compiler.syntax.source import Source

if TYPE_CHECKING:
    from relaxc.compiler.syntax.tree import File
    from relaxc.manifest import ExchangePlan, Manifest
    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile
    from relaxc.protocol.parameters import Parameter

Choices = Mapping[int, Choice]
"""By the number of the statement in the spec."""


@dataclass(frozen=True)
class Target:
    """The model and the cluster that a plan is optimized for."""

    profile: Profile
    network: Network
    workers: int
    cores: int = 2
    """The cores of each worker."""


class CandidatePlans:
    """Compiles each candidate once, and keeps its manifest."""

    def __init__(self, file: File, settings: Mapping[str, str], name: str, target: Target) -> None:
        self._file, self._settings, self._name, self._target = file, settings, name, target
        self._parameter_names = [p.name for p in target.profile.parameters]
        self._manifests: dict[str, Manifest] = {}

    def text(self, choices: Choices) -> Source:
        return with_choices(self._file, choices, self._parameter_names)

    def check(self, codec: str | None) -> None:
        """Check the spec with this codec in all open places. Raise SpecError with positions in the original text."""
        checked = pipeline.to_checked(check(with_codec(self._file, codec), self._settings))
        pipeline.with_worker_counts(checked, [self._target.workers])

    def manifest(self, choices: Choices) -> Manifest:
        """Raise SpecError where the choices are not valid, or not for this number of workers."""
        text = self.text(choices)
        if text.text not in self._manifests:
            workers = self._target.workers
            self._manifests[text.text] = pipeline.manifest_of(text, self._settings, self._name, workers)
        return self._manifests[text.text]

    def exchanges(self, choices: Choices, number: int) -> tuple[ExchangePlan, ...]:
        """The exchanges of a statement. Raise SpecError."""
        return self.manifest(choices).bodies[number].exchanges

    def choices_by_parameter(self, choices: Choices) -> list[tuple[Alternative, Parameter]]:
        """Each parameter that an open statement governs, with the alternative that was chosen for it."""
        parameters, bodies = self._parameters(choices)
        alternatives = list(_alternatives_by_body(choices, len(self.manifest(choices).bodies)))
        pairs = [(alternatives[body], p) for body, p in zip(bodies, parameters, strict=True)]
        return [(alternative, p) for alternative, p in pairs if alternative is not None]

    def _parameters(self, choices: Choices) -> tuple[Sequence[Parameter], Sequence[int]]:
        """The parameters and the body of each. Raise ModelError (RX0401) where a parameter has none."""
        from relaxc.planner.predict.forecast import parameters_of
        from relaxc.schedule.gradients import govern

        manifest = self.manifest(choices)
        parameters = parameters_of(self._target.profile)
        return parameters, govern(manifest, parameters)


def _alternatives_by_body(choices: Choices, bodies: int) -> Iterator[Alternative | None]:
    """The alternative of each body. A statement with several alternatives has become several bodies."""
    number = count = 0
    while count < bodies:
        alternatives: Sequence[Alternative | None] = list(choices[number]) if number in choices else [None]
        yield from alternatives
        count += len(alternatives)
        number += 1
