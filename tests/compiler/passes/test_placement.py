"""When exchanges start and are awaited, and the reasons that the plan gives."""

import pytest
from unchecked_programs import lower

from relaxc.compiler.check.check import check
from relaxc.compiler.ir.paths import PathBody
from relaxc.compiler.passes.build_paths import to_paths
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.compiler.syntax.parser import parse
from relaxc.plan.manifest import PathPlan


def body(text: str) -> PathBody:
    return to_paths(lower(check(parse(Source("spec", text)), {}))).bodies[0]


def algorithm(statements: str, states: str = "") -> PathBody:
    return body(f"algorithm a() {{ {states}\n {statements} }} relax with a")


def placed(path: PathPlan) -> list[tuple[str, str]]:
    """Stage and kind of every operation."""
    return [(stage, operation.kind) for stage, operations in path.stages.items() for operation in operations]


def whys(path: PathPlan, kind: str) -> list[str]:
    return [o.why for _, operations in path.stages.items() for o in operations if o.kind == kind]


def test_a_mix_of_weights_overlaps_with_forward_and_backward() -> None:
    (path,) = body("relax with dpsgd").paths
    assert placed(path) == [("start", "compute"), ("start", "start"), ("pre_step", "finish"), ("pre_step", "compute")]
    assert whys(path, "start") == ["it needs only weights, so it overlaps with forward and backward"]
    assert path.steps


def test_a_mix_after_the_step_is_finished_at_the_next_forward() -> None:
    (path,) = body("relax with dpsgd_atc").paths
    assert placed(path) == [
        ("post_step", "compute"),
        ("post_step", "start"),
        ("end_of_step", "finish"),
        ("end_of_step", "compute"),
    ]
    assert whys(path, "finish") == ["weights must be complete when the step returns"]


def test_gradients_are_final_when_backward_returns() -> None:
    track = "track = mix(track, ring) + grad - last  last = grad  grad = track  step"
    (path,) = algorithm(track, "state track = 0  state last = 0").paths
    assert placed(path) == [("start", "compute"), ("start", "start"), ("backward", "finish"), ("backward", "compute")]
    assert whys(path, "start") == ["it needs only states, so it overlaps with forward and backward"]


def test_an_exchange_that_reads_gradients_does_not_start_early() -> None:
    (path,) = algorithm("a = mix(weight - grad, ring)  step", "state a = 0").paths
    assert placed(path)[0] == ("pre_step", "compute")


@pytest.mark.parametrize(
    "statements",
    ["weight = mix(lr * weight, ring)  step", "a = grad  weight = mix(weight + a, ring)  step",
     "weight = mix(weight, ring, compress = 4bit, feedback = worker)  step"],
    ids=["learning rate", "state of this iteration", "feedback"],
)  # fmt: skip
def test_exchanges_that_depend_on_the_iteration_do_not_start_early(statements: str) -> None:
    (path,) = algorithm(statements, "state a = weight").paths
    assert "start" not in dict(path.stages)


def test_the_first_stage_changes_no_state() -> None:
    """A checkpoint between two iterations then has the states with which the second one begins."""
    text = (
        "let q = encode(weight - seen, 4bit)  seen += decode(q)  around += mix(q, ring)  weight += around - seen  step"
    )
    made = algorithm(text, "state seen = 0  state around = 0")
    (path,) = made.paths
    targets = {
        str(s.target) for o in path.stage("start") if o.kind == "compute" for s in made.fused_kernels[o.number].stores
    }
    assert targets == {"saved.0"}


def test_available_exchanges_start_before_any_wait() -> None:
    made = algorithm("step  let u = mean(weight)  weight = u + mean(a)  a = mean(u)", "state a = weight")
    kinds = [kind for _, kind in placed(made.paths[0]) if kind != "compute"]
    assert kinds == ["start", "start", "finish", "start", "finish", "finish"]


def test_the_end_of_the_step_does_not_read_gradients() -> None:
    """If an error interrupts its wait, the user may call zero_grad() before this stage runs again."""
    made = algorithm("let g = grad  weight -= lr * g  weight = mix(weight, ring) - g")
    keeping, using = (
        made.fused_kernels[o.number] for _, s in made.paths[0].stages.items() for o in s if o.kind == "compute"
    )
    assert [str(s.target) for s in keeping.stores] == ["saved.0"]
    assert [str(s.target) for s in using.stores] == ["weight"]


def test_an_unused_result_is_awaited_too() -> None:
    made = algorithm(
        "step  every 2 { let u = mean(weight, compress = 1bit, feedback = both)  a = weight }", "state a = 0"
    )
    running = next(p for p in made.paths if p.predicate_values == (True,))
    assert ("end_of_step", "finish") in placed(running)


def test_delayed_results_are_awaited_where_they_are_applied() -> None:
    made = body("relax weights { every = 3, delay = 2 }")
    applying = next(p for p in made.paths if p.predicate_values == (False, True))
    assert placed(applying) == [("end_of_step", "finish"), ("end_of_step", "compute")]
    assert whys(applying, "finish") == ["it was started in an earlier iteration and is applied here"]


def test_the_optimizer_does_not_step_without_a_gradient() -> None:
    made = algorithm("let g = 2 * mean(grad)  after 2 { grad = g }  step")
    assert {path.predicate_values: path.steps for path in made.paths} == {(True,): True, (False,): False}


def test_a_path_without_step_updates_weights_after_backward() -> None:
    dense, compressed = body("relax with one_bit_adam").paths
    assert [stage for stage, _ in dense.stages.items()] == ["backward", "post_step"]
    assert [stage for stage, _ in compressed.stages.items()] == ["post_step", "end_of_step"]
    assert not dense.steps
