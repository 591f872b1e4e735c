"""The comment of each generated kernel has the statements that the kernel computes."""

import re
from dataclasses import replace

import pytest
from cases import one_in

from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import PlanSources, emit
from relaxc.compiler.spec import library
from relaxc.plan.parameters import Parameter

SPEC = """
algorithm a() {
  state seen = 2 * weight
  let old = weight
  step
  let change = encode(weight - seen, fp16)
  seen += decode(change)
  weight = mix(change, ring) - old
  every 4 { let average = mean(seen, compress = bf16)  after 1 { seen = average / norm(seen) } }
}
relax with a
"""
MEAN = "let average = mean(seen, compress = bf16, feedback = none, route = auto)"


def sources_of(spec: str) -> PlanSources:
    checked = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(spec), {}))
    paths = pipeline.to_paths(checked.program)
    return emit(checked.program, paths, checked.summaries, "spec", [Parameter(0, "a", (3, 4), "f32")])


def statements_by_kernel(source: str) -> dict[str, list[str]]:
    comments = re.findall(r"^// (relaxc_\w+): .*\n((?://   .*\n)*)", source, re.MULTILINE)
    return {symbol: re.findall(r"//   (.*)", lines) for symbol, lines in comments}


def test_a_kernel_names_its_own_statements_in_both_sources() -> None:
    sources = sources_of(SPEC)
    found = statements_by_kernel(sources.kernels)
    assert found == statements_by_kernel(sources.cuda)
    assert ["state seen = 2 * weight"] in found.values()
    assert ["keeps an operand for: weight = mix(change, ring) - old"] in found.values()
    assert ["let change = encode(weight - seen, fp16)", "seen += decode(change)"] in found.values()
    assert ["weight = mix(change, ring) - old"] in found.values()
    assert ["seen = average / norm(seen)"] in [lines[-1:] for lines in found.values()]
    assert [lines for symbol, lines in found.items() if "reduce" in symbol] == [[MEAN]]


def test_a_shared_kernel_names_all_its_statements() -> None:
    body = "step  weight = mean(weight, compress = bf16)  weight += mean(grad, compress = bf16)"
    found = statements_by_kernel(sources_of(f"algorithm a() {{ {body} }} relax with a").kernels)
    [reduce] = [lines for symbol, lines in found.items() if "reduce" in symbol]
    assert [line.partition(",")[0] for line in reduce] == ["weight = mean(weight", "weight += mean(grad"]


@pytest.mark.parametrize("name", ["sparseloco", *one_in(12, library.specs())])
def test_each_kernel_of_a_spec_of_the_library_has_a_statement(name: str) -> None:
    sources = sources_of(name)
    for source in (sources.kernels, sources.cuda):
        found = statements_by_kernel(source)
        assert bool(found) == bool(source)
        assert all(lines and all(lines) for lines in found.values()), found


@pytest.mark.parametrize("text", ["a\nevil();", "a\revil();", "a \\", "a ??/", "a\u2028evil();"])
def test_no_text_leaves_its_comment(text: str) -> None:
    """The language has no such statement, so the text is put into the paths."""
    checked = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec("local_sgd"), {}))
    [body] = pipeline.to_paths(checked.program).bodies
    body = replace(body, fused_kernels=tuple(replace(k, statements=(text,)) for k in body.fused_kernels))
    sources = emit(
        checked.program, replace(pipeline.to_paths(checked.program), bodies=(body,)), checked.summaries, "", None
    )
    for source in (sources.kernels, sources.cuda):
        lines = [line for line in source.splitlines() if "evil" in line or line.startswith("//   a")]
        assert lines and all(re.fullmatch(r"//   [\w ();/]+", line, re.ASCII) for line in lines)
