"""One spec with roles selects the same parameters under DDP, FSDP2 and ZeRO, with and without a trace."""

from __future__ import annotations

from pathlib import Path

import pytest
from role_models import ARCHITECTURES
from zero_runs import run

pytestmark = pytest.mark.slow

SELECTORS = ("tied and embedding and output", "embedding", "output", "norm and bias", "norm", "bias")
STATEMENTS = [*(f"relax gradients for {selector}" for selector in SELECTORS), "relax gradients"]
KINDS = ("zero3", "zero2", "fsdp", "ddp")


def expected_statements(name: str) -> dict[str, str]:
    architecture = ARCHITECTURES[name]
    model = architecture.model()
    statements = dict.fromkeys(dict(model.named_parameters()), STATEMENTS[-1])
    for selector in reversed(SELECTORS):
        names = set.intersection(*(architecture.names(role, model) for role in selector.split(" and ")))
        statements |= dict.fromkeys(names, f"relax gradients for {selector}")
    return statements


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_the_roles_are_equal_under_ddp_fsdp2_and_zero(name: str, tmp_path: Path) -> None:
    (tmp_path / "roles.relax").write_text("\n".join(STATEMENTS))
    cases = [f"{kind}_{tracing}_{name.replace(' ', '_')}" for kind in KINDS for tracing in ("traced", "untraced")]
    found = run("--spec roles.relax --shards host", *cases, script="roles", folder=tmp_path)
    with_roles = expected_statements(name)
    for case in cases:
        has_roles = "untraced" not in case or name != "without modules"
        expected = with_roles if has_roles else dict.fromkeys(with_roles, STATEMENTS[-1])
        assert found[case]["statements"] == expected, (case, found[case]["log"])
    unused = [each for each in STATEMENTS[:-1] if each not in with_roles.values()]
    log = found[cases[0]]["log"]  # A process gives each warning only once.
    assert [each for each in STATEMENTS if f"`{each}` governs no parameter" in log] == unused
