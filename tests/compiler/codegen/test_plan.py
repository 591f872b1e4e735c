import re
from dataclasses import dataclass, replace

import manual_codecs as codecs
import msgspec
import pytest
from cases import one_in
from fused_kernel_cases import CASES, G, W, body, transfer
from manual_codecs import apply
from operands import operands, store_to

from relaxc.base.resources import folder
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import PlanSources, emit
from relaxc.compiler.ir.paths import (
    FusedKernel,
    PathBody,
    Paths,
)
from relaxc.compiler.ir.program import Exchange, Optimizer, Program, Read, State
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan import manifest
from relaxc.plan.manifest import ControlPlan, OperationPlan, PathPlan, SavedValuePlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.topology.topology import Topology

SPECS = sorted(path.stem for path in folder("specs").glob("*.relax"))
F32 = [Parameter(0, "a", (3, 4), "f32")]


@dataclass(frozen=True)
class Known:
    replication: str = "local"
    staleness: int = 2
    min_eigenvalue: float = -1.0
    replicated_states: tuple[str, ...] = ()
    only_averages_gradients: bool = False
    weight_states: tuple[str, ...] = ()
    error_states: tuple[str, ...] = ()
    statistics_states: tuple[str, ...] = ()
    has_replicated_gradient: bool = False
    has_replicated_optimizer: bool = False
    compensates_delay: bool = False


def emitted(made: PathBody, parameters: list[Parameter] | None = None) -> PlanSources:
    return emit(Program(()), Paths((made,)), (Known(),), "spec", parameters)


def program(made: PathBody) -> manifest.ProgramPlan:
    plan = emitted(made, F32).manifest.bodies[0].program
    assert plan is not None
    return plan


def line(*stages: tuple[str, tuple[OperationPlan, ...]], **more) -> PathPlan:
    return PathPlan((), (), (), dict(stages), True, **more)


def mixing(codec=None, **changes) -> PathBody:
    """The two kernels of CHOCO."""
    sends = FusedKernel((), (store_to("seen", apply("+", Read("seen"), Read("coded"))),), encodes=0, value=W)
    receives = FusedKernel((), (store_to("weight", apply("+", W, Read("arrived"))),), decodes=0)
    made = body(sends, "seen", transfer=transfer("mix", codec or codecs.minmax(8), pre_encoded=True))
    return replace(made, fused_kernels=(sends, receives), paths=(line(("end_of_step", ())),), **changes)


@pytest.mark.parametrize("name", one_in(9, SPECS))
def test_manifests_can_be_read_again(name):
    path = folder("specs") / f"{name}.relax"
    typed = pipeline.to_checked(pipeline.to_spec(Source(str(path), path.read_text()), {}))
    made = emit(typed.program, pipeline.to_paths(typed.program), typed.summaries, name, None)
    plan = manifest.decode(manifest.encode(made.manifest))
    assert msgspec.json.encode(plan) == msgspec.json.encode(made.manifest)
    functions = set(re.findall(r'extern "C" (?:RELAXRT_\w+ )?void (\w+)\(', made.kernels))
    assert {kernel.symbol for kernel in kernels_of(plan)} == functions


def test_the_manifest_names_the_states_that_begin_as_the_weights():
    typed = pipeline.to_checked(pipeline.to_spec(Source("spec", "relax updates { every = 4, delay = 1 }"), {}))
    made = emit(typed.program, pipeline.to_paths(typed.program), typed.summaries, "spec", F32)
    (plan,) = made.manifest.bodies
    assert plan.weight_states == ("start", "anchor")
    assert "anchor" in plan.replicated_states and "start" not in plan.replicated_states


@pytest.mark.parametrize(
    ("value", "expected"),
    [("optimizer.second_moment", ("last", "total")), ("optimizer.exp_avg", ()), ("grad", ()), ("weight", ())],
)
def test_the_manifest_names_the_statistics_states(value, expected):
    text = f"""algorithm a() {{
      state last = 0
      state total = 0
      total += last  # `last` is assigned below, so the analysis needs a second pass
      last = {value}
      step
      weight = mean(weight + total)
    }}
    relax with a"""
    typed = pipeline.to_checked(pipeline.to_spec(Source("spec", text), {}))
    made = emit(typed.program, pipeline.to_paths(typed.program), typed.summaries, "spec", F32)
    assert made.manifest.bodies[0].statistics_states == expected


def kernels_of(plan: manifest.Manifest) -> list[manifest.KernelPlan]:
    found = []
    for part in plan.bodies:
        exchanges = [part.gradient.exchange] if part.gradient else []
        exchanges += [t.exchange for t in part.program.transfers] if part.program else []
        found += [k for e in exchanges for k in e.kernels]
        fused = part.program.fused_kernels if part.program else ()
        found += [k for f in fused if f.matrix is None for k in f.kernels]  # torch computes the functions of matrices
    return found + [kernel.measure for kernel in found if kernel.measure]


def test_gradient_kernels_work_in_the_dtype_of_the_parameter():
    exchange = Exchange("mean", G, codecs.minmax(8), "both", "all", None, 0)
    made = replace(body(FusedKernel((), ())), fused_kernels=(), gradient=exchange, text="relax gradients")
    plan = emitted(made).manifest.bodies[0]
    assert plan.gradient is not None and plan.program is None
    assert (plan.statement, plan.replication, plan.staleness) == ("relax gradients", "local", 2)
    kernels = plan.gradient.exchange.kernels
    assert {(k.kernel, k.dtype) for k in kernels} == {
        (name, dtype) for name in ("encode", "reduce", "decode") for dtype in ("f32", "f16", "bf16", "f64")
    }
    names = {k.kernel: tuple(map(str, k.operands)) for k in kernels}
    assert names == {"encode": ("value", "residual"), "reduce": ("residual",), "decode": ("value",)}
    symbols = {(k.kernel, k.dtype): k.symbol for k in kernels}
    assert len({symbols["encode", d] for d in ("f32", "f16", "bf16", "f64")}) == 4
    assert symbols["reduce", "bf16"] == symbols["reduce", "f32"] != symbols["reduce", "f64"]


def test_buffer_kernels_work_in_the_arithmetic_type():
    buffered = msgspec.structs.replace(transfer("mix", codecs.minmax(8)), sends_from="buffer", receives_into="buffer")
    made = replace(body(FusedKernel((), ()), transfer=buffered), paths=(line(),))
    (plan,) = emitted(made, [Parameter(0, "a", (2,), "bf16")]).manifest.bodies[0].program.transfers
    assert [(k.kernel, k.dtype, k.symbol[-3:]) for k in plan.exchange.kernels] == [
        ("encode", "bf16", "f32"), ("gather", "bf16", "f32"),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("kind", "sends_from", "receives_into", "names"),
    [
        ("mean", "buffer", "buffer", ["encode", "reduce", "decode"]),
        ("mean", "message", "buffer", ["reduce", "decode"]),
        ("mean", "message", "message", ["reduce"]),
        ("mix", "message", "buffer", ["gather"]),
        ("mix", "buffer", "message", ["encode"]),
    ],
)
def test_steps_in_fused_kernels_have_no_kernel_of_their_own(kind, sends_from, receives_into, names):
    moved = msgspec.structs.replace(
        transfer(kind, codecs.minmax(8)), sends_from=sends_from, receives_into=receives_into
    )
    made = replace(body(FusedKernel((), ()), transfer=moved), paths=(line(),))
    assert [k.kernel for k in program(made).transfers[0].exchange.kernels] == names


def test_an_exact_all_reduce_has_neither_codec_nor_kernels():
    plain = transfer("mean", codecs.minmax(8))
    plain = msgspec.structs.replace(
        plain, exchange=replace(plain.exchange, codec=None), sends_from="buffer", receives_into="buffer"
    )
    made = replace(body(FusedKernel((), ()), transfer=plain), paths=(line(),))
    exchange = program(made).transfers[0].exchange
    assert exchange.codec is None and exchange.kernels == () and exchange.topology is None


def test_a_codec_and_a_topology_as_data():
    exchange = program(mixing()).transfers[0].exchange
    assert exchange.codec == manifest.CodecPlan(
        "minmax(8, 512, False)",
        codecs.minmax(8).layout,
    )
    assert exchange.topology == ["ring", []] and exchange.encoded


def test_equal_fused_kernels_are_emitted_once():
    first = FusedKernel((), (store_to("a", apply("*", Read("a"), Read("lr"))),))
    second = FusedKernel((), (store_to("b", apply("*", Read("b"), Read("t"))),))
    made = replace(body(first, "a b"), fused_kernels=(first, second), paths=(line(),))
    plans = program(made).fused_kernels
    assert plans[0].kernels[0].symbol == plans[1].kernels[0].symbol
    assert (plans[0].kernels[0].operands, plans[1].kernels[0].operands) == (operands("a"), operands("b"))
    assert (plans[0].numbers, plans[1].numbers) == (("lr",), ("t",))


def test_the_manifest_of_a_body():
    number, cell = State("k", apply("+", 1, 2), "number"), State("size", Read("lr"), "parameter_scalar")
    start = FusedKernel((), (store_to("anchor", W),))
    update = FusedKernel(
        (),
        (store_to("weight", apply("*", W, Optimizer("momentum_buffer", True))),),
        delayed_operands=operands("saved.0"),
    )
    path = PathPlan(
        predicate_values=(True,),
        numbers=(("k.1", ("*", "k", "optimizer.momentum")),),
        states=(("k", "k.1"),),
        stages={"pre_step": (OperationPlan("compute", 1, delayed=True, why="here"),)},
        steps=False,
        captures=((2, "number.0", "t"),),
    )
    made = replace(
        body(start),
        states=(number, cell, State("anchor", W, "tensor")),
        control=(ControlPlan("every", -1, 1, "number", "k"), ControlPlan("set", 0, value=5.0, name="k")),
        saved_values=(SavedValuePlan("tensor", 2),),
        fused_kernels=(start, update),
        start=(0,),
        paths=(path,),
    )
    plan = program(made)
    assert [(s.name, s.shape, s.initial) for s in plan.states] == [
        ("k", "number", 3.0), ("size", "parameter_scalar", "lr"), ("anchor", "tensor", None),
    ]  # fmt: skip
    assert (plan.control, plan.paths) == (made.control, made.paths)
    assert plan.start == (0,) and plan.saved_values == (manifest.SavedValuePlan("tensor", 2),)
    assert plan.fused_kernels[1].kernels[0].operands == operands("weight", "optimizer.momentum_buffer")
    assert (plan.fused_kernels[1].writes, plan.fused_kernels[1].delayed_operands, plan.fused_kernels[1].label) == (
        operands("weight"), operands("saved.0"), "update",
    )  # fmt: skip


def test_the_hash_covers_all_that_decides_results():
    def hash_of(made: PathBody) -> str:
        return emitted(made, F32).manifest.hash

    base = mixing()
    others = [
        mixing(codecs.minmax(4)),
        mixing(selector=("name", "a")),
        mixing(self_weights={"self_weight.0": (["ring", []], 0)}),
        mixing(control=(ControlPlan("phase", -1, 1, end=5),)),
        replace(base, paths=(line(("pre_step", ())),)),
        replace(base, transfers=(msgspec.structs.replace(base.transfers[0], block=1),)),
    ]
    moved = replace(base.transfers[0].exchange, topology=Topology("chain"))
    others.append(replace(base, transfers=(msgspec.structs.replace(base.transfers[0], exchange=moved),)))
    assert len({hash_of(made) for made in (base, *others)}) == 1 + len(others)
    assert hash_of(mixing()) == hash_of(base)
    told = [
        replace(base, paths=(line(("pre_step", (OperationPlan("compute", 0, why=why),))),)) for why in ("here", "there")
    ]
    assert hash_of(told[0]) == hash_of(told[1]), "the reason of an operation must not change the hash"


def test_kernels_are_emitted_for_the_dtypes_of_the_model():
    adam = next(case for case in CASES if case.name == "adam")
    made = replace(adam.body, paths=(line(),))
    assert {k.dtype for k in kernels_of(emitted(made, F32).manifest)} == {"f32"}
    assert {k.dtype for k in kernels_of(emitted(made).manifest)} == {"f32", "f16", "bf16", "f64"}
