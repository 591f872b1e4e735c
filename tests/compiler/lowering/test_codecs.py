import manual_codecs as codecs
import pytest

from relaxc.base import resources
from relaxc.compiler.ir.program import EXACT, Codec, Constant, Read, SendField
from relaxc.compiler.lowering.codecs import fold, lower_codec
from relaxc.compiler.spec.spec import CodecUse
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Source, Span, SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.plan.message_layout import Field, Layout, WireType


def lowered(text: str, **arguments) -> Codec:
    definition = next(i for i in parse(Source("codec.relax", text)).items if isinstance(i, tree.Codec))
    return lower_codec(CodecUse(definition, tuple(arguments.items()), definition.span))


def library(name: str, **arguments) -> Codec:
    return lowered((resources.folder("specs") / "codecs" / f"{name}.relax").read_text(), **arguments)


def without_text(codec: Codec) -> tuple[object, ...]:
    return codec.layout, codec.steps, codec.receive, codec.dithers


@pytest.mark.parametrize("rounding", ["nearest", "stochastic"])
@pytest.mark.parametrize(("bits", "block"), [(8, 512), (4, 7)])
def test_minmax_and_absmax_equal_hand_written_codecs(rounding, bits, block):
    arguments = {"bits": bits, "block": block, "rounding": rounding}
    for name, by_hand in (("minmax", codecs.minmax), ("absmax", codecs.absmax)):
        assert without_text(library(name, **arguments)) == without_text(by_hand(bits, block, rounding == "stochastic"))


@pytest.mark.parametrize(("name", "kind"), [("fp16", "f16"), ("bf16", "bf16"), ("exact", "real")])
def test_casts(name, kind):
    codec = library(name)
    assert without_text(codec) == without_text(codecs.cast(kind))
    assert codec.cast


def test_onebit():
    codec = library("onebit", block=64)
    assert codec.layout == codecs.onebit(64).layout
    assert not codec.cast


@pytest.mark.parametrize(
    ("name", "arguments", "by_hand"),
    [
        ("qsgd", {"bits": 4, "block": 100}, codecs.qsgd(4, 100)),
        ("natural", {}, codecs.natural()),
        ("ternary", {"clip": 2.5}, codecs.ternary()),
        ("modulo", {"bits": 6, "unit": 0.01, "block": 512}, codecs.guarded(6, 0.01)),
        ("signs", {}, codecs.signs()),
        ("topk", {"part": 0.02}, codecs.topk(0.02)),
        ("randomk", {"part": 0.1}, codecs.randomk(10)),
        ("dct", {"side": 4, "keep": 3}, codecs.dct(4, 3)),
    ],
)
def test_library_codecs_equal_hand_written_codecs(name, arguments, by_hand):
    assert without_text(library(name, **arguments)) == without_text(by_hand)
    assert (library(name, **arguments).near, library(name, **arguments).guard) == (by_hand.near, by_hand.guard)


def test_the_exact_codec_is_in_the_library():
    assert library("exact") == EXACT


PER = "per block(8) "


@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        (PER + "send a: f32 = max(x) receive = x", "RX0234", "the receiver has no `x`"),
        (PER + "let b = max(x) send a: f32 = b receive = a * b", "RX0234", "the receiver has no `b`"),
        ("send a: f32 = x receive = max(a)", "RX0234", "the receiver has no whole block for max"),
        ("send a: f32 = x receive = dither(a)", "RX0234", "the receiver has no random bits"),
        ("per block(0) send a: f32 = x receive = a", "RX0232", "a block of 0 elements"),
        ("per block(1.5) send a: f32 = x receive = a", "RX0232", "a block of 1.5 elements"),
        ("send a: uint(9) = x receive = a", "RX0232", "uint of 9 bits"),
        ("send a: int(0) = x receive = a", "RX0232", "int of 0 bits"),
        ("send a: uint(2.5) = x receive = a", "RX0232", "uint of 2.5 bits"),
        ("send a: uint(x) = x receive = a", "RX0232", "not a constant"),
        ("send a: f32 = round(x, up) receive = a", "RX0232", "not a rounding"),
        ("send a: f32 = x / 0 receive = a", "RX0232", "division by zero"),
        ("let n = 2 - 2 send a: f32 = mod(x, n) receive = a", "RX0232", "division by zero"),
        ("send a: f32 = width receive = a", "RX0231", "`width` is the word wide, not a number"),
    ],
)
def test_errors_of_a_codec(body, code, message):
    with pytest.raises(SpecError) as error:
        lowered(f"codec c(bits = 8, width = wide) {{ {body} }}", bits=8, width="wide")
    assert [(d.code, d.message) for d in error.value.diagnostics] == [(code, message)]
    assert all(d.labels for d in error.value.diagnostics)


def test_all_errors_of_a_codec_are_reported_once():
    text = "codec c() { let a = x / 0 let b = 2 * a send c: uint(9) = b send d: f32 = b receive = x }"
    with pytest.raises(SpecError) as error:
        lowered(text)
    assert [d.message for d in error.value.diagnostics] == [
        "division by zero",
        "uint of 9 bits",
        "the receiver has no `x`",
    ]


def test_a_division_by_zero_names_the_arguments():
    with pytest.raises(SpecError) as error:
        library("qsgd", bits=1, block=64)
    (diagnostic,) = error.value.diagnostics
    assert diagnostic.help == "this follows from bits = 1, block = 64"


def test_an_error_in_a_library_codec_shows_its_use_first():
    definition = parse(Source("qsgd.relax", (resources.folder("specs") / "codecs" / "qsgd.relax").read_text())).items[0]
    here = Span(Source("mine.relax", "relax gradients { compress = qsgd(1) }"), 29, 36)
    with pytest.raises(SpecError) as error:
        lower_codec(CodecUse(definition, (("bits", 1), ("block", 64)), here))
    assert [[label.span.source.name for label in d.labels] for d in error.value.diagnostics] == [
        ["mine.relax", "qsgd.relax"]
    ]


def test_lets_of_constants_are_folded():
    codec = lowered(
        "codec c(bits = 3) { let top = 2 ^ bits - 1 send a: uint(top - 4) = x / top receive = a * top }", bits=3
    )
    assert codec.layout.fields[0].wire == WireType("uint", 3)
    assert codec.steps == (SendField(0, "a", codecs.apply("/", Read("x"), 7)),)
    assert codec.receive == codecs.apply("*", Read("a"), 7)


@pytest.mark.parametrize("unit", ["tensor", "chunk"])
def test_units(unit):
    codec = lowered(f"codec c() {{ per {unit} send a: f32 = max(x) receive = a }}")
    assert codec.layout == Layout(0, (Field("a", WireType("f32"), False),), unit)


def test_near_has_the_name_of_the_receivers_value():
    codec = lowered(
        "codec c() { send a: uint(4) = mod(x, 16) receive near own_value = own_value + wrap(a - own_value, 16) }"
    )
    assert codec.near == "own_value"


def test_expressions_keep_their_spans():
    text = "codec c() { per block(4) send a: f32 = max(x) - min(x) receive = a }"
    value = lowered(text).steps[0].value
    reduce = value.arguments[0]
    assert text[value.span.start : value.span.end] == "max(x) - min(x)"
    assert text[reduce.span.start : reduce.span.end] == "max(x)"


def test_a_receiver_can_compute_lets_of_fields():
    codec = lowered("codec c() { send a: f32 = x let twice = 2 * a receive = twice }")
    assert len(codec.steps) == 2


@pytest.mark.parametrize(
    ("function", "arguments", "value"),
    [
        ("/", (1, 0), float("inf")),
        ("^", (0, -1), float("inf")),
        ("mod", (-1, 4), 3.0),
        ("wrap", (7, 4), -1.0),
        ("where", (0, 1, 2), 2.0),
        ("log2", (8,), 3.0),
        ("logb", (-9,), 3.0),
        ("<=", (2, 2), 1.0),
        ("^", (2, 2000), float("inf")),
        ("floor", (2.5,), 2.0),
        ("round", (2.5,), 2.0),
        ("round", (float("inf"),), float("inf")),
    ],
)
def test_constants_fold_as_ieee_does(function, arguments, value):
    assert fold(function, tuple(Constant(float(a)) for a in arguments)) == Constant(value)


@pytest.mark.parametrize(("function", "arguments"), [("sqrt", (-1,)), ("^", (-8, 1 / 3))])
def test_functions_without_a_real_value_fold_to_nan(function, arguments):
    folded = fold(function, tuple(Constant(float(a)) for a in arguments))
    assert isinstance(folded, Constant) and folded.value != folded.value


def test_a_codec_is_unbiased_only_if_elements_are_rounded_stochastically() -> None:
    """A random number that no element depends on does not make the codec unbiased."""
    head = "codec c() { per block(64)  send top: f32 = max(abs(x))  "
    nearest, tail = "send level: int(4) = round(7 * x / top)", "  receive = level * top / 7 }"
    drawn = lowered(head + "send level: int(4) = round(7 * x / top, stochastic)" + tail)
    through = lowered(head + "let y = dither(7 * x / top)  send level: int(4) = y" + tail)
    unused = lowered(head + "let y = dither(x)  " + nearest + tail)
    assert [c.biased for c in (drawn, through, unused)] == [False, False, True]
