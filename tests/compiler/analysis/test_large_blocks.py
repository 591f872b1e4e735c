"""The warnings about kernels that give a whole tensor to one thread block, and the codecs that they advise."""

import re

import pytest

from relaxc.cli.error_reference import find_entry
from relaxc.cli.main import status
from relaxc.compiler import pipeline
from relaxc.compiler.analysis import encodings
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.predict.traffic import bytes_per_parameter, gpt2_parameters
from relaxc.worker.setup.kernel_loading import large_block_warnings

TOPK = "relax gradients {} {{ compress = topk(1%) }}\n"


def by_check(spec: str) -> list[str]:
    checked = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(spec), {}))
    assert "RX0384" not in [warning.code for warning in checked.warnings]  # compiling for a CPU shows these
    return [warning.message for warning in encodings.large_block_warnings(checked.program)]


def at_attach(spec: str, elements: int) -> list[str]:
    manifest = pipeline.manifest_of(pipeline.read_spec(spec), {}, "")
    parameters = [Parameter(0, "head", (2, 2), "f32"), Parameter(1, "embedding", (elements // 2, 2), "f32")]
    return list(large_block_warnings(manifest, schedule_plan(manifest, parameters, 2, 0)))


@pytest.mark.parametrize(
    ("spec", "cause"),
    [("topk", "`topk`"), ("dgc", "`norm` and `topk`"), ("terngrad", "`ternary`"), ("bagua_minmax", "`bagua_minmax`")],
)
def test_whole_tensors_are_reported(spec: str, cause: str) -> None:
    assert by_check(spec) == [f"on a GPU, one thread block works on a whole tensor for {cause}"]
    (warning,) = at_attach(spec, 1 << 20)
    assert "elements of embedding" in warning and "offload=True" in warning
    assert at_attach(spec, 1 << 18) == []


@pytest.mark.parametrize("function", ["norm", "min", "max"])
def test_a_reduction_without_a_codec_gets_no_advice_to_change_the_codec(
    function: str, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = f"algorithm scaled() {{ grad = mean(grad / {function}(abs(grad)))  step }}  relax with scaled"
    assert status(["check", spec]) == 0
    for warning in (capsys.readouterr().err, *at_attach(spec, 1 << 20)):
        assert "RX0384" in warning and "offload=True" in warning and "use a codec" not in warning


@pytest.mark.parametrize(("sides", "warnings"), [("25%, 1", 0), ("1, 100%", 0), ("rows, 1", 0), ("25%, 25%", 1)])
def test_a_reduction_of_a_vector_is_not_reported(sides: str, warnings: int) -> None:
    spec = f"algorithm a {{ grad = mean(grad) / dot(ones({sides}), 1)  step }}  relax with a"
    assert len(by_check(spec)) == warnings


def test_the_advised_norm_is_not_reported(capsys: pytest.CaptureFixture[str]) -> None:
    spec = "algorithm scaled() {{ grad = mean(grad / {})  step }}  relax with scaled"
    assert status(["check", spec.format("norm(grad)")]) == 0
    assert "`norm(row_norms(x))`" in capsys.readouterr().err
    advised = spec.format("norm(row_norms(grad))")
    assert by_check(advised) == [] == at_attach(advised, 1 << 19)


def test_the_command_shows_the_warning(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["check", "terngrad"]) == 0
    assert "warning[RX0384]" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("spec", "warnings"),
    [
        (TOPK.format("for numel <= 4096") + "relax gradients", 0),
        (TOPK.format("for ndim == 2 and not numel > 4096") + "relax gradients", 0),
        ("relax gradients for numel > 4096\n" + TOPK.format(""), 0),
        (TOPK.format("for ndim == 2 or numel < 4096") + "relax gradients", 1),
        ("relax gradients for numel > 4096 and ndim == 2\n" + TOPK.format(""), 1),
        ("sparseloco", 0),
    ],
)
def test_statements_for_small_tensors_are_not_reported(spec: str, warnings: int) -> None:
    assert len(by_check(spec)) == warnings


def test_the_advised_codecs_spread_over_thread_blocks() -> None:
    (advised,) = re.findall(r"codec topk_blocks.*?feedback = worker }", find_entry("RX0384").as_text(), re.DOTALL)
    manifest = pipeline.manifest_of(pipeline.read_spec(advised), {}, "")
    assert by_check(advised) == [] == at_attach(advised, 1 << 20)
    assert {launch.per_block for launch in manifest.launches} == {4096}
    assert bytes_per_parameter(manifest, gpt2_parameters(), 2)[3] <= 2
