"""Makes a random case from a seed. Most cases are valid, by the rules of docs/reference/."""

import re
from collections.abc import Collection

from msgspec.structs import replace

from fuzzing import codecs
from fuzzing.algorithms import AlgorithmWriter
from fuzzing.case import STEPS, Case, Loop
from fuzzing.draws import Draws
from fuzzing.expressions import STATIC, VARYING

SHAPES = (
    (1,), (7,), (1, 1), (3, 5), (5, 3), (1, 33), (33, 1), (16, 17), (2, 3, 4), (2, 16, 16), (4, 3, 3, 3), (513,),
)  # fmt: skip
LARGE_SHAPE = (70, 131)
"""It has more than two blocks of 4096 elements."""
UNSHARDABLE_SHAPES = ((), (0,))
SELECTORS = ("ndim < 2", "ndim == 2", "numel >= 30", "rows < 4", "columns > 3", "dtype == bf16", '"p0"', '"*1"')
HABITS = ("adam", "two_optimizers", "scaler", "non_finite", "unused", "accumulates", "evaluates", "small_buckets")


def random_case(seed: int, features: Collection[str] = ()) -> Case:
    """Return the case of a seed. With `features`, each statement is an algorithm that may use these features."""
    draws = Draws(seed)
    loop = random_loop(draws)
    if loop.sharded:
        draws.features -= {"reductions", "async"}
    draws.features |= set(features)
    if draws.has("matrices"):  # The language doesn't combine these two features.
        draws.features.discard("matrices" if "async" in features else "async")
    statements = []
    for selector in random_selectors(draws):
        if features or draws.chance(0.65):
            statements.append(f"relax with {draws.define('algorithm', AlgorithmWriter(draws, loop).lines())}{selector}")
        else:
            quantity, clauses = built_in_form(draws, loop.workers)
            statements.append(f"relax {quantity}{selector} {{ {', '.join(clauses)} }}")
    spec = "\n".join([*draws.definitions, *statements, ""])
    if draws.chance(0.25) and not re.search(r": (fitted|top)|dct", spec):  # numpy is too slow for their short blocks.
        loop = replace(loop, parameters=(*loop.parameters, (LARGE_SHAPE, loop.parameters[0][1])))
    return Case(with_defined_result(loop, spec), spec)


def random_loop(draws: Draws) -> Loop:
    layout = draws.pick(*["processes"] * 4, "hosts", "sharded")
    is_sharded = layout == "sharded"
    dtypes = draws.pick(["f32"], ["f32"], ["bf16"], ["f64"], not is_sharded and draws.pick(["f16"], ["f32", "bf16"]))
    shapes = SHAPES if is_sharded else SHAPES + UNSHARDABLE_SHAPES
    return Loop(
        workers=draws.pick(1, 2, 2, 2, 3, 3, 4) if layout == "processes" else 2,
        parameters=tuple((draws.choice(shapes), draws.choice(dtypes)) for _ in range(draws.randint(2, 5))),
        resume=draws.randint(1, STEPS - 3),
        ddp=not is_sharded and draws.chance(0.4),
        hosts=layout == "hosts",
        sharded=is_sharded,
        **{habit: draws.chance(0.3) and (habit != "adam" or dtypes != ["f16"]) for habit in HABITS},
    )


def with_defined_result(loop: Loop, spec: str) -> Loop:
    """Turn off the loop's habits with which this spec need not match the interpreter bitwise."""
    if "async" in spec:  # A checkpoint and `consensus()` end the asynchronous rounds.
        loop = replace(loop, resume=0, evaluates=False, hosts=False)
    if re.search(r"modulo|near|relax weights.*(pairs|shift|peer|shuffled).*8bit", spec):  # Each process must decode.
        loop = replace(loop, hosts=False)
    if re.search(r"fp16|: f16 = x\n", spec) or any(dtype == "f16" for _, dtype in loop.parameters):
        loop = replace(loop, scaler=False)
    if re.search(r"exp\(|log\(|\^ 0.5", spec):  # In f64, their last bit depends on the math library.
        loop = replace(loop, parameters=tuple((shape, dtype.replace("f64", "f32")) for shape, dtype in loop.parameters))
    if loop.ddp or loop.processes_per_worker > 1:  # Zeros may then replace a missing gradient.
        loop = replace(loop, unused=False)
    return loop


def random_selectors(draws: Draws) -> list[str]:
    """Return the selectors of one to three statements. The last statement takes all other parameters."""
    tests = draws.sample(SELECTORS, 4)
    pairs = [tests[:2], tests[2:]][: draws.pick(0, 0, 0, 1, 1, 2)]
    return [*(f" for {draws.pick(a, f'not {a}', f'{a} or {b}', f'{a} and not {b}')}" for a, b in pairs), ""]


def built_in_form(draws: Draws, workers: int) -> tuple[str, list[str]]:
    """Return what a statement relaxes, and its clauses."""
    pick, delay = draws.pick, draws.pick(0, 0, 1, 2)
    period = delay + draws.randint(1, 2)
    every = pick(period, period, f"staggered({period})", not delay and f"geometric({period})")
    timing = [f"delay = {delay}", f"every = {every}"]
    compensation = pick([], delay > 0 and ["compensate = none"])
    return pick(
        lambda: ("gradients", [f"compress = {codecs.codec(draws)[0]}"]),
        lambda: ("gradients", [*codecs.mean_clauses(draws, workers), f"delay = {delay}", *compensation]),
        lambda: ("gradients", [f"compress = {pick(*codecs.DENSE)}", f"equilibrate = {pick(2, 32)}"]),
        lambda: ("updates", [*codecs.mean_clauses(draws, workers), *timing]),
        lambda: (
            "weights",
            [f"topology = {pick(*STATIC)}", f"compress = {codecs.codec(draws)[0]}", "gamma = 0.1", *timing],
        ),
        lambda: ("weights", [f"topology = {pick(*VARYING)}", f"compress = {pick('none', '8bit', 'bf16')}", *timing]),
        lambda: (f"with {pick('low_rank', 'late_updates', 'late_signs', 'gradient_tracking', 'osgp')}", []),
    )
