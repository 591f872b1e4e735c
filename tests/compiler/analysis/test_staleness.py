"""RX0330 warns if a delayed correction depends on weights that still lack an earlier correction, and only then."""

import pytest

from relaxc.compiler.pipeline import to_checked, to_spec
from relaxc.compiler.syntax.diagnostics import Source

OWN_UPDATE = "let before = weight  step  let moved = weight - before"


def warnings(statements: str) -> list[str]:
    text = f"algorithm a() {{ {statements} }}\nrelax with a"
    return [warning.code for warning in to_checked(to_spec(Source("a.relax", text), {})).warnings]


@pytest.mark.parametrize("late", [1, 2, 4])
@pytest.mark.parametrize(
    "statements",
    [
        f"{OWN_UPDATE}  weight += delay(1.5 * mean(moved, compress = 1bit) - moved, LATE)",
        f"{OWN_UPDATE}  every 2 {{ weight += delay(mean(moved) - moved, LATE) }}",
        f"{OWN_UPDATE}  weight += delay(mix(moved, ring) - moved, LATE)",
        # The difference is taken only when the mean has arrived.
        """let before = weight  step  let now = weight  let common = mean(now - before)
           after LATE { weight += common - now + before }""",
        # The weights are kept ahead by a prediction.
        f"""state lead = 0  {OWN_UPDATE}
            weight += 2 * moved - lead  lead = 2 * moved  weight += delay(mean(moved) - moved, LATE)""",
        f"state lead = 0  grad = delay(mean(grad), LATE)  {OWN_UPDATE}  weight += moved - lead  lead = moved",
        # The progress of several iterations is added up in a state.
        f"""state progress = 0  {OWN_UPDATE}  progress += moved
            every 2 {{ let own = progress  progress = 0  weight += delay(mean(own) - own, LATE) }}""",
        """state start = weight  step
           every 2 {
             let moved = weight - start  let common = mean(moved)  start = weight
             after LATE { weight += common - moved  start += common - moved }
           }""",
    ],
)
def test_a_workers_own_progress_contains_no_pending_correction(statements: str, late: int) -> None:
    assert warnings(statements.replace("LATE", str(late))) == []


@pytest.mark.parametrize(
    "progress",
    [
        "let before = weight  step  let moved = weight - 0.5 * before",
        "let before = weight  step  let moved = abs(weight) - before",
        "let before = weight  step  weight = mean(weight)  let moved = weight - before",
        "let before = weight  step  every 2 { weight = mean(weight) }  let moved = weight - before",
        "let before = weight  step  let moved = weight + before",
        "state copy = 0  step  copy = weight  let moved = copy",
    ],
)
def test_weights_that_do_not_cancel_are_corrected_twice(progress: str) -> None:
    assert "RX0330" in warnings(f"{progress}  weight += delay(mean(moved) - moved, 1)")
