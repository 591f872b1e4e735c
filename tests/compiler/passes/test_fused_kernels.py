"""The fused kernels of a path, and the values that are passed from one to the next."""

from operands import operands, store_to
from unchecked_programs import lower

from relaxc.compiler.check.check import check
from relaxc.compiler.ir.paths import FusedKernel, PathBody
from relaxc.compiler.ir.program import Apply, Constant, Expression, Let, Read, Reduce, State
from relaxc.compiler.passes.build_paths import to_paths
from relaxc.compiler.passes.fused_kernels import initial_state_kernels
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.compiler.syntax.parser import parse
from relaxc.plan.manifest import Operand, PathPlan

WEIGHT, GRAD, ARRIVED, CODED = Read("weight"), Read("grad"), Read("arrived"), Read("coded")


def body(text: str) -> PathBody:
    return to_paths(lower(check(parse(Source("spec", text)), {}))).bodies[0]


def algorithm(statements: str, states: str = "") -> PathBody:
    return body(f"algorithm a() {{ {states}\n {statements} }} relax with a")


def computed(made: PathBody, path: PathPlan | None = None) -> list[FusedKernel]:
    """The fused kernels of a path in order."""
    chosen = made.paths[0] if path is None else path
    return [
        made.fused_kernels[o.number]
        for _, operations in chosen.stages.items()
        for o in operations
        if o.kind == "compute"
    ]


def plus(a: Expression, b: Expression) -> Apply:
    return Apply("+", (a, b))


def minus(a: Expression, b: Expression) -> Apply:
    return Apply("-", (a, b))


def times(a: Expression, b: Expression) -> Apply:
    return Apply("*", (a, b))


def finite(new: Expression, old: str) -> Apply:
    return Apply("finite", (new, Read(old)))


def test_choco_has_one_kernel_before_and_one_after_its_exchange() -> None:
    send, receive = computed(body("relax with choco { gamma = 0.5 }"))
    assert send == FusedKernel(
        (), (store_to("seen", plus(Read("seen"), CODED)),), encodes=0, value=minus(WEIGHT, Read("seen"))
    )
    around = Read("around@1")
    moved = plus(WEIGHT, times(Constant(0.5), minus(around, Read("seen"))))
    assert receive == FusedKernel(
        (Let("around@1", finite(plus(Read("around"), ARRIVED), "around")),),
        (store_to("around", around), store_to("weight", moved)),
        decodes=0,
    )


def test_one_bit_adam_updates_in_the_kernel_that_decodes() -> None:
    made = body("relax with one_bit_adam { b1 = 0.5, b2 = 0.5, eps = 1 }")
    dense, compressed = made.paths
    half = Constant(0.5)
    fresh = plus(times(half, Read("m")), times(half, GRAD))

    send, receive = computed(made, compressed)
    assert (send.encodes, send.value, send.stores) == (1, fresh, ())
    assert receive.decodes == 1
    assert receive.lets == (Let("m@1", finite(ARRIVED, "m")),)
    assert [str(s.target) for s in receive.stores] == ["m", "weight"]
    step = Apply("/", (times(Read("lr"), Read("m@1")), plus(Apply("sqrt", (Read("v"),)), Constant(1.0))))
    assert receive.stores[1].value == minus(WEIGHT, step)

    contribute, apply, update = computed(made, dense)
    assert contribute.stores == (store_to("buffer.0", GRAD),)
    assert apply.stores == (store_to("grad", times(Read("buffer.0"), Read("number.0"))),)
    assert update.lets[0] == Let(
        "v@1", finite(plus(times(half, Read("v")), times(half, Apply("^", (GRAD, Constant(2.0))))), "v")
    )
    assert [str(s.target) for s in update.stores] == ["v", "m", "weight"]


def test_values_that_the_optimizer_overwrites_are_saved() -> None:
    before, send, receive = computed(algorithm("let old = weight  step  weight = mix(2 * weight - old, ring)"))
    assert before.stores == (store_to("saved.0", WEIGHT),)
    assert send.value == minus(times(Constant(2.0), WEIGHT), Read("saved.0"))
    assert receive.stores == (store_to("weight", ARRIVED),)


def test_values_in_memory_are_read_again() -> None:
    made = algorithm("step  let far = weight - b  weight = mix(weight, ring) + far", "state b = weight")
    _, receive = computed(made)
    assert made.saved_values == ()
    assert receive.stores == (store_to("weight", plus(ARRIVED, minus(WEIGHT, Read("b")))),)


def test_a_stored_value_is_converted_where_it_is_read_again() -> None:
    (both,) = computed(algorithm("step  weight = 2 * weight  a = a + weight  b = a", "state a = weight state b = 0"))
    assert both.lets == (
        Let("weight@1", Apply("stored", (times(Constant(2.0), WEIGHT),))),
        Let("a@1", finite(plus(Read("a"), Read("weight@1")), "a")),
    )
    assert both.stores == (store_to("weight", Read("weight@1")), store_to("a", Read("a@1")), store_to("b", Read("a@1")))


def test_a_kernel_encodes_one_message() -> None:
    made = algorithm("step  let u = mix(weight, ring)  let y = mix(a, ring)  weight = u  a = y", "state a = weight")
    assert [(f.encodes, f.decodes) for f in computed(made)] == [(1, None), (0, None), (None, 0), (None, 1)]


def test_a_message_that_is_exchanged_twice_is_encoded_twice() -> None:
    made = algorithm("step  let q = encode(weight, 8bit)  let u = mix(q, ring)  weight = u - decode(q) + mean(q)")
    senders = [f for f in computed(made) if f.encodes is not None]
    assert [f.value for f in senders] == [WEIGHT, WEIGHT]
    assert {t.exchange.encoding_id for t in made.transfers} == {made.transfers[0].exchange.encoding_id}


def test_the_decode_reference_is_the_encoded_value() -> None:
    near = "codec plain() { send a: uint(8) = mod(x, 256) receive near y = y + wrap(a - y, 256) }\n"
    text = "algorithm a() { let q = encode(weight, plain)  weight += mix(q, ring) - decode(q)  step }\nrelax with a"
    send, receive = computed(body(near + text))
    assert (receive.decodes, receive.near) == (0, WEIGHT)
    assert send.stores == ()


def test_the_own_message_is_decoded_again_with_all_others() -> None:
    """Decoding it again is cheaper than saving its value."""
    made = algorithm("let q = encode(weight, 8bit)  weight += mix(q, ring) - decode(q)  step")
    send, receive = computed(made)
    assert send.stores == () and made.saved_values == ()
    moved = Apply("-", (ARRIVED, Read("own_coded")))
    assert receive.stores[0].value == Apply("+", (WEIGHT, moved))


def test_a_decode_check_needs_the_reference_in_a_buffer() -> None:
    made = algorithm("let q = encode(weight, modulo(8bit))  weight += mix(q, ring) - decode(q)  step")
    assert [(t.sends_from, t.receives_into) for t in made.transfers] == [("message", "message")]
    send, use = computed(made)
    assert send.stores == (store_to("buffer.0", WEIGHT),)
    assert (use.decodes, use.near) == (0, Read("buffer.0"))


def test_an_exchange_with_codec_states_does_not_start_early() -> None:
    """It would change a state before the iteration, when a checkpoint may be saved."""
    text = "let q = encode(weight, modulo(8bit, unit = {}))  weight += mix(q, ring) - decode(q)  step"
    begins = [bool(algorithm(text.format(unit)).paths[0].stage("start")) for unit in ("0.01", "auto")]
    assert begins == [True, False]


def test_a_delayed_exchange_needs_the_reference_in_a_buffer() -> None:
    made = algorithm("step  let q = encode(weight, modulo(8bit))  let u = mix(q, ring)  after 2 { weight = u }")
    (transfer,) = made.transfers
    assert (transfer.sends_from, transfer.receives_into) == ("message", "buffer")
    send, apply = computed(made, next(p for p in made.paths if p.predicate_values == (True,)))
    assert send.stores == (store_to("buffer.0", WEIGHT),)
    assert apply.delayed_operands == operands("buffer.0")


def test_an_after_saves_its_operands_when_it_starts() -> None:
    made = algorithm("step  every 3 { weight += delay(mix(weight, ring) - weight, 2) }")
    starting = next(p for p in made.paths if p.predicate_values == (True, False))
    applying = next(p for p in made.paths if p.predicate_values == (False, True))
    (send,), (apply,) = computed(made, starting), computed(made, applying)
    assert send.stores == (store_to("saved.0", WEIGHT),)
    assert apply.stores == (store_to("weight", plus(WEIGHT, minus(Read("buffer.0"), Read("saved.0")))),)
    assert apply.delayed_operands == operands("buffer.0", "saved.0")


def test_start_and_apply_in_one_iteration_are_two_kernels() -> None:
    made = algorithm("step  every 2 { let own = 2 * weight  after 2 { weight += own } }")
    start, apply = computed(made, next(p for p in made.paths if p.predicate_values == (True, True)))
    assert (str(start.stores[0].target), apply.delayed_operands) == ("saved.0", operands("saved.0"))


def test_a_maximal_scalar_subexpression_gets_one_name() -> None:
    made = algorithm("m = 0.5 * m + grad  weight -= lr / (1 - 0.5 ^ (t + 1)) * m", "state m = 0")
    (update,) = computed(made)
    assert update.stores[-1] == store_to("weight", minus(WEIGHT, times(Read("number.0"), Read("m@1"))))
    assert made.paths[0].numbers == (("number.0", ("/", "lr", ("-", 1.0, ("^", 0.5, ("+", "t", 1.0))))),)


def test_a_scalar_state_has_a_name_for_each_value() -> None:
    made = algorithm("n += 1  a = n * grad  n = 2 * n  weight -= n * a", "state n = 0  state a = weight")
    assert [name for name, _ in made.paths[0].numbers] == ["n@1", "n@2"]
    assert made.paths[0].states == (("n", "n@2"),)
    (update,) = computed(made)
    assert update.lets[0].value == finite(times(Read("n@1"), GRAD), "a")


def test_norms_are_computed_by_kernels_of_their_own() -> None:
    measure, apply = computed(algorithm("step  weight -= 0.1 * weight / norm(weight - a)", "state a = weight"))
    assert measure == FusedKernel(
        (Let("norm.0", Reduce("norm", minus(WEIGHT, Read("a")))),),
        (store_to("saved.0", Read("norm.0")),),
        writes_scalars=True,
    )
    assert Read("saved.0") in apply.stores[0].value.arguments[1].arguments  # type: ignore[union-attr]


def test_paths_share_equal_kernels() -> None:
    made = algorithm("step  every 2 { a = a + weight }  weight = mix(weight, ring)", "state a = 0")
    receivers = {
        o.number
        for p in made.paths
        for _, s in p.stages.items()
        for o in s
        if made.fused_kernels[o.number].decodes == 0
    }
    assert len(receivers) == 1


def test_initial_values_can_read_earlier_states() -> None:
    states = (
        State("n", Constant(2.0), "number"),
        State("a", WEIGHT, "tensor"),
        State("c", Reduce("norm", Read("a")), "parameter_scalar"),
        State("b", times(Read("c"), Read("a")), "tensor"),
        State("d", plus(Read("b"), Read("n")), "tensor"),
    )
    assert initial_state_kernels({Operand.state(state.name): state for state in states}) == [
        FusedKernel((), (store_to("a", WEIGHT),)),
        FusedKernel((), (store_to("c", Reduce("norm", Read("a"))),), writes_scalars=True),
        FusedKernel((), (store_to("b", times(Read("c"), Read("a"))),)),
        FusedKernel((), (store_to("d", plus(Read("b"), Read("n"))),)),
    ]
