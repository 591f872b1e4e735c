"""The table of tests/support/random_scripts/interface.py has each name of the installed torch, and its rows are true."""

from dataclasses import replace

import pytest
from cases import all_cases
from fuzzing.stages import Refusal
from random_scripts.comparison import Comparison, are_equal
from random_scripts.generator import STEP, first_lines
from random_scripts.interface import ARGUMENT, CALL, DDP, PASSES, PLAN, SETUP, TABLE, installed_names
from random_scripts.script import Script

RUNNABLE = [name for name, row in TABLE.items() if row.place and name in installed_names()]


def test_each_name_of_the_installed_torch_has_a_row() -> None:
    missing = sorted(installed_names() - TABLE.keys())
    assert not missing, "read what torch does with these names, and give each one a row"


def script_of(name: str) -> Script:
    """Return a script that uses the name in its second step, after automatic mode has switched to a plan."""
    row, (kind, layout) = TABLE[name], ("ddp", (2,)) if name in DDP else ("hsdp", (2, 2 if all_cases() else 1))
    lines = {place: [] for place in (ARGUMENT, SETUP, CALL, PASSES)} | {
        row.place: row.source.replace("UNIT", "model").splitlines()
    }
    steps = ["backward(model)", STEP, *lines[CALL], *(lines[PASSES] or ["backward(model)"]), STEP]
    start = first_lines(kind, layout, lines[ARGUMENT], lines[SETUP])
    return Script(kind, layout, (*start, *steps, "backward(model)", STEP))


@pytest.mark.every_case
@pytest.mark.parametrize("name", RUNNABLE)
def test_a_row_says_what_relaxc_does(comparison: Comparison, name: str) -> None:
    row, script = TABLE[name], script_of(name)
    expected = comparison.with_torch(script)
    automatic = comparison.compare(replace(script, switches=(1,)), expected)[0]
    has_left = any("stays with torch's" in line for line in automatic.log)
    assert (automatic.exchanges >= 2 and not has_left) if row.automatic == PLAN else has_left, automatic.log
    if row.named == PLAN:
        comparison.compare(script, expected)
    else:
        with pytest.raises(Refusal, match=row.named):
            comparison.compare(script, expected)


def test_torchs_delayed_all_reduce_gives_the_same_weights_in_each_run(comparison: Comparison) -> None:
    script = script_of("DDP(delay_all_reduce_named_params)")
    script = replace(script, lines=script.lines + 300 * ("backward(model)", STEP))
    assert are_equal([*comparison.with_torch(script), *comparison.with_torch(script)])
