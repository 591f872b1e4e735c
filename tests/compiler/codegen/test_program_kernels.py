"""Generating fused kernels. Their results are tested in tests/kernels/test_fused_kernels.py."""

import manual_codecs as codecs
import pytest
from fused_kernel_cases import CASES, G, W, body, modulo, transfer
from manual_codecs import apply
from operands import store_to

from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.program_kernels import BLOCK, build_fused_kernel
from relaxc.compiler.ir.paths import FusedKernel
from relaxc.compiler.ir.program import Constant, Let, Optimizer, Read, Reduce
from relaxc.compiler.ir.scalars import literal, plain
from relaxc.plan import scalar_expressions

NAMED = {case.name: case for case in CASES}


def fused(name: str, dtype: str = "f32"):
    case = NAMED[name]
    return build_fused_kernel("k", case.body, case.fused_kernel, dtype)


def ops(section) -> list[str]:
    return [v.op for v in section.values]


def test_the_ir_of_a_fused_update():
    """Adam with bias correction has one CPU scalar as an argument, and loads and stores each tensor once."""
    text = """\
kernel k: between exchanges, bf16 in f32, inputs none
  operands m: real, grad: tensor, v: real, weight: tensor
 per block
  stage 0
    %0 = constant(0.9)
    %3 = constant(0.1)
    %9 = constant(0.999)
    %12 = constant(0.001)
    %19 = given(0)
    %22 = constant(1e-08)
    %1[i] = operand(0)  # m
    %2[i] = mul(%0, %1)
    %4[i] = operand(1)  # grad
    %5[i] = mul(%3, %4)
    %6[i] = add(%2, %5)
    %7[i] = finite(%6)
    %8[i] = where(%7, %6, %1)  # m_1
    %10[i] = operand(2)  # v
    %11[i] = mul(%9, %10)
    %13[i] = mul(%4, %4)
    %14[i] = mul(%12, %13)
    %15[i] = add(%11, %14)
    %16[i] = finite(%15)
    %17[i] = where(%16, %15, %10)  # v_1
    %18[i] = operand(3)  # weight
    %20[i] = mul(%19, %8)
    %21[i] = sqrt(%17)
    %23[i] = add(%21, %22)
    %24[i] = over(%20, %23)
    %25[i] = sub(%18, %24)
    operand 0[i] <- %8
    operand 2[i] <- %17
    operand 3[i] <- %25"""
    made = fused("adam", "bf16")
    assert str(made.kernel) == text
    assert made.numbers == (("/", "lr", ("-", 1.0, ("^", 0.9, ("+", "t", 1.0)))),)


def test_the_ir_of_an_encoder_that_reads_its_own_message():
    text = """\
kernel k: before bf16, f32 in f32, inputs none
  operands weight: tensor, seen: real
 per block
  stage 0
    %0[i] = operand(0)  # weight
    %1[i] = operand(1)  # seen
    %2[i] = sub(%0, %1)
    %3[i] = narrow(0, %2)  # value
    %4[i] = add(%1, %3)
    %5[i] = finite(%4)
    %6[i] = where(%5, %4, %1)
    field 0[i] <- %2
    operand 1[i] <- %6"""
    stores = (store_to("seen", apply("+", Read("seen"), Read("coded"))),)
    fused_kernel = FusedKernel((), stores, encodes=0, value=apply("-", W, Read("seen")))
    made = body(fused_kernel, "seen", transfer=transfer("mix", codecs.cast("bf16"), pre_encoded=True))
    assert str(build_fused_kernel("k", made, fused_kernel, "f32").kernel) == text


def test_a_mix_weights_each_message_and_a_mean_divides_once():
    mix, mean = fused("choco receives onebit(512)").kernel, fused("mean of minmax(8, 512, False)").kernel
    assert mix.inputs == mean.inputs == "many"
    assert "weight" in ops(mix.gather) and "average" not in ops(mix.main)
    assert "weight" not in ops(mean.gather) and ops(mean.main).count("average") == 1


def test_the_message_of_an_owner_is_decoded_in_the_kernel_that_uses_it():
    made = fused("momentum receives onebit(512)").kernel
    assert made.inputs == "one" and made.gather is None and "field" in ops(made.main)


def test_blocks():
    assert fused("adam").kernel.block == BLOCK
    assert fused("choco sends onebit(512)").kernel.block == 512
    assert fused("choco sends onebit(2048) per tensor").kernel.block is None
    assert fused("norms").kernel.block is None


def test_a_stored_value_is_rounded_where_it_is_read_again():
    counts = {d: ops(fused("rounded between", d).kernel.main).count("stored") for d in ("f32", "f64", "bf16", "f16")}
    assert counts == {"f32": 0, "f64": 0, "bf16": 1, "f16": 1}


def test_the_digest_of_a_kernel_ignores_names():
    def kernel(state: str, other: str = "grad"):
        fused_kernel = FusedKernel(
            (Let(f"{state}.1", apply("*", 2, Read(state))),), (store_to(state, Read(f"{state}.1")),)
        )
        return build_fused_kernel("k", body(fused_kernel, state), fused_kernel, "f32").kernel

    assert kernel("a").digest == kernel("b").digest
    assert fused("adam", "f32").kernel.digest != fused("adam", "f64").kernel.digest
    assert len({fused(c.name).kernel.digest for c in CASES}) == len(CASES)


def test_states_can_have_names_that_are_keywords_of_cpp():
    """The same holds for names that the template uses."""
    states = "double n first call total segment int32_t WHOLE"
    stores = tuple(store_to(s, apply("+", Read(s), 1)) for s in states.split())
    fused_kernel = FusedKernel((), stores)
    source = emit_kernels([build_fused_kernel("k", body(fused_kernel, states), fused_kernel, "f32").kernel])
    assert "double_p0" in source and " n_p1" in source


def test_maximal_scalar_subexpressions_are_arguments():
    rate = apply("*", Read("lr"), apply("+", Read("rate.now"), 1))
    stores = (
        store_to("grad", apply("*", rate, G)),
        store_to("weight", apply("-", W, apply("*", rate, Read("shared")))),
    )
    fused_kernel = FusedKernel((Let("shared", apply("/", Optimizer("momentum", False), 2)),), stores)
    made = build_fused_kernel("k", body(fused_kernel), fused_kernel, "f32")
    whole = ("*", "lr", ("+", "rate.now", 1.0))
    assert made.numbers == (whole, ("*", whole, ("/", "optimizer.momentum", 2.0)))
    assert ops(made.kernel.main).count("given") == 2


@pytest.mark.parametrize("value", [0.0, -0.0, 1.5, float("inf"), float("-inf"), float("nan")])
def test_a_literal_survives_as_plain_data(value):
    number = plain(Constant(value))
    assert repr(literal(number)) == repr(value) == repr(scalar_expressions.evaluate(number, {}))
    assert literal(plain(Read("t"))) is None


def test_constants_are_folded_in_f64():
    assert plain(apply("/", 1, apply("-", 3, 3))) == ("/", 1.0, 0.0)
    assert plain(apply("/", 1, 3)) == 1 / 3


def test_impossible_kernels_are_errors():
    measured = FusedKernel((), (store_to("weight", apply("*", W, Reduce("norm", G))),), encodes=0, value=W)
    with pytest.raises(TypeError, match="computes a norm, which needs a whole parameter"):
        build_fused_kernel("k", body(measured, transfer=transfer("mix", codecs.minmax(8))), measured, "f32")
    unknown = FusedKernel((), (store_to("weight", Read("arrived")),), decodes=0)
    with pytest.raises(TypeError, match="without a decode reference"):
        build_fused_kernel("k", body(unknown, transfer=transfer("mix", modulo(8), pre_encoded=True)), unknown, "f32")
    nothing = FusedKernel((), (store_to("weight", Read("coded")),))
    with pytest.raises(TypeError, match="encodes nothing"):
        build_fused_kernel("k", body(nothing), nothing, "f32")
    tensor = FusedKernel((), (store_to("size", G),))
    with pytest.raises(TypeError, match="is one number"):
        build_fused_kernel("k", body(tensor, scalars="size"), tensor, "f32")
