"""One spec with roles selects the same parameters under DDP, FSDP2 and ZeRO, with and without a trace."""

from typing import Any

import pytest
from role_models import ARCHITECTURES
from zero_runs import run

pytestmark = pytest.mark.slow

SELECTORS = ("tied and embedding and output", "embedding", "output", "norm and bias", "norm", "bias")
STATEMENTS = [*(f"relax gradients for {selector}" for selector in SELECTORS), "relax gradients"]
KINDS = ("zero3", "zero2", "fsdp", "ddp")
WITHOUT_MODULES = "without modules"


def expected_statements(name: str) -> dict[str, str]:
    architecture = ARCHITECTURES[name]
    model = architecture.model()
    statements = dict.fromkeys(dict(model.named_parameters()), STATEMENTS[-1])
    for selector in reversed(SELECTORS):
        names = set.intersection(*(architecture.names(role, model) for role in selector.split(" and ")))
        statements |= dict.fromkeys(names, f"relax gradients for {selector}")
    return statements


def cases_of(name: str) -> list[str]:
    """Return the cases of a model. To keep the launch short, only one of KINDS traces the model."""
    traced = KINDS[list(ARCHITECTURES).index(name) % len(KINDS)]
    ways = [f"{traced}_traced", *(f"{kind}_untraced" for kind in KINDS)]
    if name == WITHOUT_MODULES:  # Only the trace finds the roles of this model.
        ways = [*(f"{kind}_traced" for kind in KINDS), "ddp_untraced"]
    return [f"{way}_{name.replace(' ', '_')}" for way in ways]


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("roles")
    (folder / "roles.relax").write_text("\n".join(STATEMENTS))
    cases = [case for name in ARCHITECTURES for case in cases_of(name)]
    return run("--spec roles.relax --shards host", *cases, script="roles", folder=folder)


@pytest.mark.every_case
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_the_roles_are_equal_under_ddp_fsdp2_and_zero(name: str, results: dict[str, Any]) -> None:
    with_roles = expected_statements(name)
    for case in cases_of(name):
        has_roles = "untraced" not in case or name != WITHOUT_MODULES
        expected = with_roles if has_roles else dict.fromkeys(with_roles, STATEMENTS[-1])
        assert results[case]["statements"] == expected, (case, results[case]["log"])


def test_a_guessed_output_layer_is_named(results: dict[str, Any]) -> None:
    """A process gives each warning only once, so only the first untraced case of a model shows it."""
    traced, untraced, *_ = (results[case]["log"] for case in cases_of("llama"))
    assert "guess" not in traced and untraced.count("The guess gives this role to lm_head.weight.") == 1


def test_a_statement_that_matches_no_parameter_is_named(results: dict[str, Any]) -> None:
    """A process gives each warning only once, so only the first case shows all its warnings."""
    name = next(iter(ARCHITECTURES))
    unused = [each for each in STATEMENTS[:-1] if each not in expected_statements(name).values()]
    log = results[cases_of(name)[0]]["log"]
    assert unused and [each for each in STATEMENTS if f"`{each}` applies to no parameter" in log] == unused
