import manual_codecs as codecs
import pytest
from manual_codecs import X, apply

from relaxc.compiler.codegen.cpu import scratch
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.ir.program import Codec, CodecLet, Read, Reduce, SendField
from relaxc.plan.message_layout import Field, Layout, WireType
from relaxc.plan.routes import ROUTES, Kernel

KERNELS = {k.name: k for route in ROUTES.values() for k in route.kernels("both")}
PLAIN = Kernel("plain", "none", averages=False, residual=False, owner=False)


def ops(section) -> list[str]:
    return [v.op for v in section.values]


def test_the_ir_of_a_fused_encode():
    text = """\
kernel encode: minmax(8, 512, False), bf16 in f32, inputs none
  operands value: tensor, residual: bf16
 per block
  stage 0
    %9 = constant(255)
    %18 = constant(3.38953e+38)
    %0[i] = operand(0)  # value
    %1[i] = operand(1)  # residual
    %2[i] = add(%0, %1)
  stage 1
    %3 = reduce_nan(%2)
    %4 = reduce_min(%2)
    %5 = guard(%3, %4)  # low
    %6 = reduce_max(%2)
    %7 = guard(%3, %6)
    %8 = sub(%7, %5)
    %10 = over(%8, %9)  # scale
    field 0 <- %5
    field 1 <- %10
    %11[i] = sub(%2, %5)
    %12[i] = divide(%11, %10)
    %13[i] = round(%12)
    %14[i] = level(2, %13)  # level
    %15[i] = mul(%14, %10)
    %16[i] = add(%5, %15)
    %17[i] = sub(%2, %16)
    %19[i] = abs(%17)
    %20[i] = le(%19, %18)
    %21[i] = where(%20, %17, %1)
    field 2[i] <- %14
    operand 1[i] <- %21"""
    assert str(build_kernel("encode", codecs.minmax(8), KERNELS["encode"], "bf16")) == text


def test_many_messages_have_a_section_of_their_own():
    reduce = build_kernel("k", codecs.minmax(8), KERNELS["reduce"], "f32")
    assert reduce.gather is not None and ops(reduce.gather).count("field") == 3
    assert "field" not in ops(reduce.main)
    decode = build_kernel("k", codecs.minmax(8), KERNELS["decode"], "f32")
    assert decode.gather is None and ops(decode.main).count("field") == 3


def test_a_decoder_computes_only_what_it_needs():
    decode = build_kernel("k", codecs.onebit(), KERNELS["decode"], "f32")
    assert decode.main.stages == 1
    assert sorted(set(ops(decode.main))) == ["constant", "field", "mul", "sub"]


def test_arithmetic_is_f64_for_f64_tensors_alone():
    reals = {d: build_kernel("k", codecs.minmax(8), PLAIN, d).real for d in ("f32", "f16", "bf16", "f64")}
    assert reals == {"f32": "f32", "f16": "f32", "bf16": "f32", "f64": "f64"}


def test_f32_fields_are_rounded_only_for_f64_arithmetic():
    assert "narrow" not in ops(build_kernel("k", codecs.minmax(8), PLAIN, "f32").main)
    assert ops(build_kernel("k", codecs.minmax(8), PLAIN, "f64").main).count("narrow") == 2


@pytest.mark.parametrize("kernel", ["encode", "reduce"])
def test_cheap_values_are_not_kept_in_scratch(kernel):
    assert not scratch(build_kernel("k", codecs.minmax(8), KERNELS[kernel], "f32").main)


def test_dependent_reductions_are_in_different_stages():
    main = build_kernel("k", codecs.everything(), PLAIN, "f32").main
    assert [v.stage for v in main.values if v.op == "reduce_sum"] == [1, 2]
    assert main.stages == 3


def test_the_residual_is_overwritten_after_its_last_load():
    """The field that the receiver ignores is known a stage later than the others."""
    layout = Layout(8, (Field("used", WireType("f16"), True), Field("unused", WireType("f32"), False)))
    steps = (
        SendField(0, "used", X),
        CodecLet("top", Reduce("max", X)),
        SendField(1, "unused", Reduce("sum", apply("-", X, Read("top")))),
    )
    main = build_kernel("k", Codec("odd", layout, steps, Read("used"), False), KERNELS["encode"], "f32").main
    assert {s.target: s.stage for s in main.stores} == {"field": 2, "operand": 2}
    assert main.stages == 3


def test_equal_values_are_one_value():
    layout = Layout(8, (Field("a", WireType("f32"), True), Field("b", WireType("f32"), True)))
    twice = apply("*", apply("+", X, 1), apply("+", X, 1))
    main = build_kernel(
        "k",
        Codec("twice", layout, (SendField(0, "a", twice), SendField(1, "b", twice)), Read("a"), False),
        PLAIN,
        "f32",
    ).main
    assert ops(main) == ["operand", "constant", "add", "mul"]


def test_powers():
    def power(exponent: float) -> list[str]:
        layout = Layout(8, (Field("a", WireType("f32"), True),))
        codec = Codec("power", layout, (SendField(0, "a", apply("^", X, exponent)),), Read("a"), False)
        return ops(build_kernel("k", codec, PLAIN, "f32").main)

    assert power(3).count("mul") == 2
    assert power(0) == ["constant"]
    assert power(-1) == ["operand", "constant", "divide"]
    assert "power" in power(0.5) and "power" in power(65)
