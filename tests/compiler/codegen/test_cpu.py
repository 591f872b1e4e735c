import jinja2
import manual_codecs as codecs
import pytest

from relaxc.compiler.codegen import templates
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.templates import literal
from relaxc.plan.routes import Kernel

KEEP = Kernel("encode", "none", averages=False, residual=True, owner=False)


@pytest.mark.parametrize(
    ("number", "real", "text"),
    [
        (0.1, "f64", "0.1"),
        (0.1, "f32", "0.10000000149011612f"),
        (255.0, "f32", "255.0f"),
        (1e300, "f32", "relaxrt::infinity<float>()"),
        (-1e300, "f32", "-relaxrt::infinity<float>()"),
        (-1e300, "f64", "-1e+300"),
        (float("nan"), "f64", "relaxrt::nan<double>()"),
    ],
)
def test_a_constant_is_rounded_once(number, real, text):
    assert literal(number, real) == text


def test_the_source_depends_on_the_kernels_only():
    kernels = [build_kernel(f"k_{d}", codecs.everything(), KEEP, d) for d in ("f32", "f16", "bf16", "f64")]
    assert emit_kernels(kernels) == emit_kernels(kernels)
    assert emit_kernels([]).count("#include") == 1


def test_every_line_of_code_is_readable():
    source = emit_kernels([build_kernel("k", codecs.everything(), KEEP, "f16")])
    assert max(map(len, source.splitlines())) <= 130
    assert "\t" not in source and "\n\n\n" not in source


def test_large_scratch_is_not_on_the_stack():
    assert "relaxrt::allocate_scratch" in emit_kernels([build_kernel("k", codecs.absmax(4, 70000), KEEP, "f32")])
    assert "relaxrt::allocate_scratch" not in emit_kernels([build_kernel("k", codecs.absmax(4, 512), KEEP, "f32")])


def test_an_operation_without_a_template_is_an_error(monkeypatch):
    kernel = build_kernel("k", codecs.minmax(8), KEEP, "f32")
    object.__setattr__(kernel.main.values[-1], "op", "magic")
    with pytest.raises(jinja2.UndefinedError):
        emit_kernels([kernel])
    assert templates.template("kernels.cpp.j2") is templates.template("kernels.cpp.j2")
