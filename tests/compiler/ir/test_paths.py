"""The paths of a body, native gradient exchanges, and the results of paths compared with the interpreter."""

from dataclasses import replace

import msgspec
import pytest
from cases import pairs
from operands import store_to
from path_agreement import Script, check_agreement, compare_paths
from path_runner import PathRunner
from unchecked_programs import lower

from relaxc.compiler.check.check import check
from relaxc.compiler.ir.paths import PathBody, Paths
from relaxc.compiler.ir.program import Apply, Constant, Program, Read
from relaxc.compiler.ir.verifier import VerifyError
from relaxc.compiler.passes.build_paths import to_paths
from relaxc.compiler.passes.verify_paths import verify_paths
from relaxc.compiler.spec import library
from relaxc.compiler.syntax.diagnostics import Source, SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.plan.manifest import OperationPlan, SavedValuePlan
from relaxc.plan.parameters import Parameter


def program(text: str) -> Program:
    return lower(check(parse(Source("spec", text)), {}))


def body(text: str) -> PathBody:
    return to_paths(program(text)).bodies[0]


def algorithm(statements: str, states: str = "") -> str:
    return f"algorithm a() {{ {states}\n {statements} }} relax with a"


# --- native gradients


def test_the_mean_of_gradients_is_the_gradient_exchange_and_leaves_no_paths() -> None:
    made = body("relax gradients { compress = 8bit }")
    assert made.gradient is not None and made.gradient.kind == "mean"
    assert (made.paths, made.fused_kernels, made.transfers) == ((), (), ())


def test_a_delayed_mean_of_gradients_starts_during_backward_and_steps_once_it_has_arrived() -> None:
    made = body("relax gradients { compress = 8bit, delay = 2, compensate = none }")
    assert made.gradient is None and sorted(path.steps for path in made.paths) == [False, True]
    assert all(any(operation.is_early for operation in path.stage("backward")) for path in made.paths)


def test_statements_after_a_native_mean_become_paths() -> None:
    made = body(algorithm("grad = mean(grad)  m = 0.9 * m + grad  weight -= lr * m", "state m = 0"))
    assert made.gradient is not None
    assert [(name, len(operations)) for name, operations in made.paths[0].stages.items()] == [("post_step", 1)]


@pytest.mark.parametrize("first", ["grad = sum(grad)", "grad = mean(2 * grad)", "phase p for 9 { grad = mean(grad) }"])
def test_any_other_exchange_of_gradients_is_generic(first: str) -> None:
    made = body(algorithm(f"{first}  step"))
    assert made.gradient is None
    assert [name for name, _ in made.paths[0].stages.items()] == ["backward"]


# --- predicates


def test_phases_exclude_one_another() -> None:
    phases = "phase one for 3 { a = grad }  step  phase two for 4 { a = weight }  phase three { a = 2 }"
    made = body(algorithm(phases, "state a = weight"))
    assert {path.predicate_values for path in made.paths} == {
        (True, False, False),
        (False, True, False),
        (False, False, True),
    }


def test_an_after_applies_independently_of_its_parent_and_gates_its_inner_blocks() -> None:
    made = body(algorithm("step  every 3 { let d = mean(weight)  after 2 { every 2 { weight += d - weight } } }"))
    assert [(g.kind, g.parent) for g in made.control] == [("every", -1), ("apply", 0), ("every", 1)]  # type: ignore[union-attr]
    every, applies, inner = zip(*(path.predicate_values for path in made.paths), strict=True)
    assert len(made.paths) == 6
    assert not any(i and not applied for i, applied in zip(inner, applies, strict=True))
    assert any(applied and not e for e, applied in zip(every, applies, strict=True))


def test_scalars_that_predicates_depend_on_are_part_of_control() -> None:
    text = "step  let next = 2 * gap  n += 1  idle += 1  every gap { gap = next + n  weight = mean(weight) }"
    made = body(algorithm(text, "state gap = 1  state n = 0  state idle = 0"))
    assert [(s.name, s.parent) for s in made.control if s.kind == "set"] == [
        ("next", -1),
        ("n", -1),
        ("gap", 0),
    ]


def test_a_period_within_an_after_cant_read_a_let_from_outside() -> None:
    with pytest.raises(SpecError) as error:
        body(algorithm("step  let n = t + 1  after 2 { every n { a += weight } }", "state a = 0"))
    assert error.value.diagnostics[0].code == "RX0342"


def test_at_most_64_paths() -> None:
    everies = " ".join(f"every {n} {{ a += weight }}" for n in range(2, 9))
    with pytest.raises(SpecError) as error:
        body(algorithm(f"step {everies}", "state a = 0"))
    assert error.value.diagnostics[0].code == "RX0340"
    assert error.value.diagnostics[0].message == "too many combinations of every, phase and after: 128; at most 64"
    made = body(algorithm(f"step {everies.partition('every 3')[0]}", "state a = 0"))
    assert len(made.paths) == 2


def test_the_count_of_combinations_is_the_number_of_paths() -> None:
    blocks = "step every 2 { a += 1 every 3 { let d = mean(weight) after 2 { every 5 { a += d } } } phase x for 3 { a += 2 } }"
    found = len(body(algorithm(blocks, "state a = weight")).paths)
    more = f"every 7 {{ a = a + 1 }} every 11 {{ a = a + 2 }} every 13 {{ a = a + 3 }} {blocks}"
    with pytest.raises(SpecError, match=f": {8 * found};"):
        body(algorithm(more, "state a = weight"))


# --- copies


@pytest.mark.parametrize(
    ("every", "late", "copies"), [("every 5", 5, 2), ("every 5", 4, 1), ("every 2", 5, 3), ("every geometric(9)", 2, 3)]
)
def test_there_is_a_copy_for_each_exchange_that_can_be_in_flight(every: str, late: int, copies: int) -> None:
    made = body(
        algorithm(
            f"step  {every} {{ let own = 2 * weight  let d = mean(weight)  after {late} {{ weight = d + own }} }}"
        )
    )
    assert [t.copies for t in made.transfers] == [copies]
    assert [(k.copies, k.after) for k in made.saved_values] == [(copies, 2)]


# --- meaning


SHORT = {
    "choco": "", "dcd_psgd": "", "dpsgd": "", "dpsgd_atc": "", "swarm_blocking": "{ period = geometric(2) }",
    "diloco": "{ period = 3 }", "local_sgd": "{ period = 3 }", "one_bit_adam": "{ warmup = 4 }",
}  # fmt: skip


@pytest.mark.parametrize(("name", "workers", "dtype"), pairs(SHORT, [(1, "f32"), (2, "f64"), (3, "bf16"), (4, "f32")]))
def test_published_algorithms(name: str, workers: int, dtype: str) -> None:
    assert name in library.specs()
    check_agreement(program(f"relax with {name} {SHORT[name]}"), workers, 5, dtype)


ALGORITHMS = {
    "streaming diloco": (
        (
            "step every staggered(4) { let drift = mean(anchor - weight, compress = 4bit) after 2 { v = 0.9 * v + drift"
            " anchor -= 0.7 * (drift + 0.9 * v) weight = 0.5 * weight + 0.5 * anchor } }"
        ),
        "state anchor = weight state v = 0",
    ),
    "zero one adam": (
        (
            "let fresh = grad m = 0.9 * m + 0.1 * fresh weight -= lr * m / sqrt(v + 0.1) moved += lr * m rates += lr"
            " every where(t < 4, 1, min(4, 2 ^ floor((t - 4) / 3))) { let total = mean(moved, compress = 1bit, feedback = both)"
            " m = total / rates anchor -= total / sqrt(v + 0.1) weight = anchor moved = 0 rates = 0 }"
            " every gap { v = 0.9 * v + 0.1 * mean(fresh) ^ 2 rounds += 1 gap = 2 ^ floor(rounds / 2) }"
        ),
        "state m = 0 state v = 0 state moved = 0 state rates = 0 state anchor = weight state gap = 1 state rounds = 0",
    ),
    "d2": (
        (
            "let before = weight step let update = weight - before weight = mix(weight + fix, lazy(ring))"
            " fix = weight - before - update"
        ),
        "state fix = 0",
    ),
    "gradient tracking": (
        "track = mix(track, ring) + grad - last last = grad grad = track step weight = mix(weight, ring)",
        "state track = 0 state last = 0",
    ),
    "slowmo": (
        "step every 3 { slow = 0.5 * slow + (anchor - mean(weight)) / lr anchor -= lr * slow weight = anchor }",
        "state anchor = weight state slow = 0",
    ),
    "easgd": (
        "every 2 { let stretch = weight - center weight -= 0.1 * stretch center += 0.1 * sum(stretch) } step",
        "state center = weight",
    ),
    "deepsqueeze": (
        (
            "step let wanted = weight + error let code = encode(wanted, 4bit) error = wanted - decode(code)"
            " weight += 0.1 * (mix(code, ring) - decode(code))"
        ),
        "state error = 0",
    ),
    "delayed weights": ("every 3 { weight += delay(mix(weight, ring) - weight, 2) } step", ""),
    "modulo with feedback": ("step weight = mix(weight, ring, compress = modulo(8bit))", ""),
    "modulo that follows": (
        "let code = encode(weight, modulo(8bit, unit = auto)) weight += mix(code, ring) - decode(code) step",
        "",
    ),
    "modulo that follows, with feedback": (
        "step weight = mix(weight, ring, compress = modulo(8bit, unit = auto), feedback = worker)",
        "",
    ),
    "delayed modulo that follows": (
        (
            "step every 3 { let code = encode(weight, modulo(4bit, unit = auto)) let own = decode(code)"
            " let heard = mix(code, random_pairs) after 2 { weight += heard - own } }"
        ),
        "",
    ),
    "delayed modulo": (
        (
            "step every 2 { let code = encode(weight, modulo(8bit)) let own = decode(code) let heard = mix(code, random_pairs)"
            " after 1 { weight += heard - own } }"
        ),
        "",
    ),
    "a captured number": (
        "let rate = lr * (t + 1) let d = mix(weight, ring) - weight after 2 { weight += rate * d } step",
        "",
    ),
    "clipping": (
        "grad = mean(grad) / max(1, norm(grad)) step c = 0.9 * c + norm(weight) weight -= 0.1 * weight / c",
        "state c = 1",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "workers", "dtype"), pairs(ALGORITHMS, [(1, "f64"), (2, "bf16"), (4, "f32")]))
def test_further_algorithms(name: str, workers: int, dtype: str) -> None:
    check_agreement(program(algorithm(*ALGORITHMS[name])), workers, 3, dtype)


def test_a_kernel_stores_only_the_last_of_the_weights_around_a_delayed_block() -> None:
    twice = "weight *= 0.5 step weight += 1 after 1 { weight *= 3 }"
    check_agreement(program(algorithm(twice, "")), 2, 3)


@pytest.mark.parametrize("seed", range(4))
def test_bounded_staleness_with_a_peer_that_is_a_round_behind(seed: int) -> None:
    """In a directed topology, a worker may reach its staleness limit before its in-neighbour starts the round."""
    text = "step  weight += delay(mix(weight, one_peer_exponential) - weight, async(max = 2))"
    parameters = [Parameter(0, "p", (3,), "f32")]
    compare_paths(program(algorithm(text)), parameters, 3, 0, 40, lambda: Script(seed, drops=False))


def test_a_path_lists_its_captured_cpu_scalars() -> None:
    path = body(algorithm(*ALGORITHMS["a captured number"])).paths[0]
    assert path.captures == ((1, "late.1.rate", "rate"),)


def test_an_after_gets_the_state_of_the_optimizer_from_the_iteration_that_started_it() -> None:
    text = "step  let d = mean(weight) - weight + 0.1 * optimizer.exp_avg  after 1 { weight += d }"
    check_agreement(program(algorithm(text)), 2, 3)


def test_an_after_gets_a_setting_of_the_optimizer_from_the_iteration_that_started_it() -> None:
    """A scheduler may change the setting. The number of workers stays the same, so it is not captured."""
    path = body(algorithm("step  let d = mean(weight) * (1 - optimizer.momentum)  after 1 { weight = d }")).paths[0]
    assert [dict(path.numbers)[name] for _, _, name in path.captures] == [("-", 1.0, "optimizer.momentum")]


# --- refusals and verification


def test_a_message_must_be_exchanged_on_each_path_that_decodes_it() -> None:
    text = algorithm("step let q = encode(weight, 8bit) weight = decode(q) every 2 { weight += mix(q, ring) }")
    with pytest.raises(SpecError) as error:
        body(text)
    assert error.value.diagnostics[0].code == "RX0343"
    assert error.value.diagnostics[0].labels


def test_a_codec_with_states_allows_one_exchange_in_flight() -> None:
    """Several exchanges would update the state in an order that depends on the network."""
    text = (
        "step every {} {{ let q = encode(weight, modulo(8bit, unit = auto)) let own = decode(q) let m = mix(q, ring)"
        " after 2 {{ weight += (m - own) / 8 }} }}"
    )
    with pytest.raises(SpecError) as error:
        body(algorithm(text.format(2)))
    assert error.value.diagnostics[0].code == "RX0368" and error.value.diagnostics[0].labels
    body(algorithm(text.format(3)))


def broken(made: PathBody, **changes: object) -> PathBody:
    return replace(made, **changes)  # type: ignore[arg-type]


def test_verification_finds_what_a_pass_could_break() -> None:
    made = body("relax with choco")
    send, receive = (f for f in made.fused_kernels if f.encodes is not None or f.decodes is not None)
    start = made.fused_kernels[made.start[0]]
    stages = dict(made.paths[0].stages)
    finish, apply = stages["end_of_step"]
    reads_saved = replace(receive, stores=(store_to("weight", Read("saved.0")),))

    def with_path(**changes: object) -> PathBody:
        return broken(made, paths=(msgspec.structs.replace(made.paths[0], **changes),))

    cases = [
        broken(made, fused_kernels=(start, replace(send, decodes=0), receive)),
        broken(made, fused_kernels=(start, replace(send, stores=(store_to("nowhere", Constant(0.0)),)), receive)),
        broken(made, fused_kernels=(start, send, reads_saved), saved_values=(SavedValuePlan("tensor", 1),)),
        broken(made, fused_kernels=(start, send, replace(receive, decodes=None))),
        with_path(stages={"post_step": stages["post_step"]}),
        with_path(stages={"post_step": stages["post_step"], "end_of_step": (apply, finish)}),
        with_path(stages={"end_of_step": (finish, apply)}),
        with_path(stages=stages | {"end_of_step": (finish, apply, OperationPlan("start", 0))}),
        with_path(numbers=(("n", 1.0), ("n", 2.0))),
        with_path(states=(("n", "n@1"),)),
    ]
    verify_paths(Paths((made,)))
    for case in cases:
        with pytest.raises(VerifyError):
            verify_paths(Paths((case,)))


# --- closed forms


def test_a_mix_on_two_workers_is_their_mean() -> None:
    """Both mixing weights are 1/2, so the values 1 and 3 both become 2."""

    class Still:
        def step(self, worker: int, parameter: Parameter, weight: object, grad: object) -> object:
            return weight

    parameter = Parameter(0, "p", (3,), "f32")
    runner = PathRunner(to_paths(program("relax with dpsgd")), [parameter], 2, optimizer=Still())  # type: ignore[arg-type]
    for worker, value in enumerate((1.0, 3.0)):
        runner.weights[worker][0][:] = value
    runner.iterate([[None], [None]])
    assert [w[0].tolist() for w in runner.weights] == [[2.0] * 3] * 2


def test_an_uncompressed_mean_divides_its_sum() -> None:
    made = body("relax with local_sgd { period = 3 }")
    (store,) = (s for f in made.fused_kernels for s in f.stores if str(s.target) == "weight")
    assert isinstance(store.value, Apply)
    number = dict(next(p for p in made.paths if p.predicate_values == (True,)).numbers)
    assert number == {"number.0": ("/", 1.0, "workers")}
    assert store.value.arguments[1] == Read("number.0")
