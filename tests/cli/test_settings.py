"""`--set` tunes any spec: its param of this name, or else the clause in each statement that accepts it."""

import re
import shlex
from pathlib import Path

import pytest

import relaxc
from relaxc.cli.main import status
from relaxc.compiler import pipeline
from relaxc.compiler.spec import library
from relaxc.compiler.syntax.diagnostics import SpecError
from relaxc.errors import RelaxError

RING = "compress=8bit, topology=ring, delay=2"
TWO = "relax with local_sgd for bias {{ {} }}\nrelax with streaming_diloco {{ {} }}"
WITH_PARAM = "param late = {}\nrelax with streaming_diloco for bias {{ late = late }}\nrelax with streaming_diloco"


def hash_of(spec: str, **settings: str) -> str:
    return pipeline.manifest_of(pipeline.read_spec(spec), settings, "plan").hash


@pytest.mark.parametrize(
    ("spec", "settings", "written"),
    [
        (RING, {"delay": "4"}, RING.replace("2", "4")),
        (RING, {"compress": "4bit", "every": " 8 "}, "compress=4bit, topology=ring, delay=2, every=8"),
        ("relax gradients", {"compress": "topk(2%)"}, "relax gradients { compress = topk(2%) }"),
        ("local_sgd", {"period": "3"}, "relax with local_sgd { period = 3 }"),
        (TWO.format("period = 2", ""), {"period": "6"}, TWO.format("period = 6", "period = 6")),
        (TWO.format("period = 2", ""), {"late": "3"}, TWO.format("period = 2", "late = 3")),
        (WITH_PARAM.format("1"), {"late": "3"}, WITH_PARAM.format("3")),
    ],
)
def test_a_setting_gives_the_plan_of_the_edited_spec(spec: str, settings: dict[str, str], written: str) -> None:
    assert hash_of(spec, **settings) == hash_of(written) != hash_of(spec)
    assert hash_of(pipeline.to_spec(pipeline.read_spec(spec), settings).text) == hash_of(written)


@pytest.mark.parametrize("name", library.specs())
def test_each_spec_of_the_library_has_a_name_that_can_be_set(name: str) -> None:
    with pytest.raises(SpecError) as caught:
        hash_of(name, unheard="1")
    (error,) = caught.value.diagnostics
    assert error.code == "RX0109" and error.help.startswith("you can set ")


def test_a_plan_keeps_its_settings_and_takes_further_ones(tmp_path: Path) -> None:
    assert status(["compile", RING, "--set", "delay=4", "-o", str(plan := tmp_path / "plan")]) == 0
    assert relaxc.load(plan).manifest.hash == hash_of(str(plan)) == hash_of(RING, delay="4")
    assert relaxc.compile(plan, settings={"delay": 2}).manifest.hash == hash_of(RING)


@pytest.mark.parametrize("command", ["check", "explain", "compile", "simulate", "run"])
def test_each_command_names_what_can_be_set(command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = {"run": ["--spec", "late_signs"], "compile": ["late_signs", "-o", str(tmp_path)]}.get(
        command, ["late_signs"]
    )
    assert status([command, *spec, "--set", "perid=8", *["--", "true"] * (command == "run")]) != 0
    error = capsys.readouterr().err
    assert "did you mean `period`?" in error and "you can set period, compress, late, boost, ramp and refresh" in error


def test_a_wrong_value_is_shown_in_its_option(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["check", "local_sgd", "--set", "period=0"]) != 0
    assert re.search(r"--> --set.*period=0", capsys.readouterr().err, re.DOTALL)


@pytest.mark.parametrize(("name", "refreshes"), [("late_signs", [32]), ("late_updates", [16, 32])])
def test_the_refreshes_and_the_delay_of_a_vocabulary_follow_the_period(name: str, refreshes: list[int]) -> None:
    uses = pipeline.to_spec(pipeline.read_spec(name), {"period": "12"}).uses
    values = [{each.name: getattr(each.value, "length", each.value) for each in use.arguments} for use in uses]
    assert [(each["period"], each["late"]) for each in values] == [(12, 4), (12, 1)]
    assert [each["refresh"] / 12 for each in values if "refresh" in each] == refreshes


@pytest.mark.parametrize(
    ("spec", "warns"),
    [
        ("relax with late_updates { period = 8 }", True),
        ("relax with powersgd", True),
        ("late_updates", False),
        ("relax with local_sgd", False),
        ("relax gradients for bias\nrelax with late_updates", False),
    ],
)
def test_one_statement_of_several_gets_a_warning(spec: str, warns: bool, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["check", spec]) == 0
    error = " ".join(capsys.readouterr().err.split())
    assert ("RX0120" in error) == warns == ("--set NAME=VALUE" in error and "relaxc new mine --from" in error)


def test_the_check_of_an_own_algorithm_prints_its_bytes(capsys: pytest.CaptureFixture[str]) -> None:
    text = "algorithm a() {\n grad = mean(grad / mean(abs(grad)), compress = fp16)\n step\n}\nrelax with a"
    assert status(["check", text]) == 0 and "sends: 150 % of DDP's bytes" in capsys.readouterr().out


def test_a_setting_of_the_optimizer_is_suggested(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["check", "algorithm a() { weight -= weight_decay * mean(grad) }\nrelax with a"]) != 0
    assert "did you mean `optimizer.weight_decay`?" in capsys.readouterr().err


@pytest.mark.parametrize("code", ["RX0353", "RX0384", "RX0605", "RX0606", "RX0607"])
def test_an_entry_keeps_its_blocks_and_lists(code: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["explain", code]) == 0
    text = capsys.readouterr().out
    assert "```" not in text and not re.search(r"[.:] - \w", text) and text.count("\n\n") > 3


@pytest.mark.parametrize(
    ("spec", "setting", "text"),
    [
        ("relax with late_signz", "period=8", "`late_signs`"),
        ("relax gradient { delay = 1 }", "delay=2", "`gradients`"),
        ("low_rank", "rank=8", "did you mean `r`?"),
    ],
)
def test_a_wrong_name_gets_one_error(spec: str, setting: str, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["check", spec, "--set", setting]) == 1
    said = capsys.readouterr().err
    assert said.count("error[") == 1 and text in said


@pytest.mark.parametrize(
    "name",
    [
        "relax gradients --set compress=minmax(4, block = 64) --set delay=2",
        "relax gradients  --set='compress=minmax(4, block=64)'  --set 'delay = 2' ",
        """'relax gradients' --set "compress=minmax(4, block=64)" --set delay='2'""",
        "# Try --set delay=3.\nrelax gradients --set compress=8bit --set compress=minmax(4,block=64) --set delay=2",
        "compress=minmax(4, block=64), delay=2  # or --set delay=3",
    ],
)
def test_the_settings_in_a_name_may_have_the_quotes_of_a_shell(name: str) -> None:
    assert hash_of(name) == hash_of("relax gradients { compress = minmax(4, block = 64), delay = 2 }")


@pytest.mark.parametrize("name", ["the team's host's.relax", "run#1.relax"])
def test_a_path_with_settings_keeps_its_characters(name: str, tmp_path: Path) -> None:
    (path := tmp_path / name).write_text(RING)
    assert hash_of(f"{path} --set delay=4") == hash_of(RING, delay="4")


@pytest.mark.parametrize("name", ["missing", "missing.relax", "."])
def test_settings_are_no_part_of_a_path_without_a_plan(name: str, tmp_path: Path) -> None:
    errors = []
    for settings in ("", " --set period=8"):
        with pytest.raises(RelaxError) as caught:
            relaxc.Exchange(f"{tmp_path / name}{settings}", [])
        errors.append(str(caught.value))
    assert errors[0] == errors[1] and str(tmp_path) in errors[0]


ONE, BOTH = "--set period=8", "--set period=8 --set late=2"


@pytest.mark.parametrize(
    ("arguments", "form"),
    [
        ("run --spec late_signs period=8 -- true", f"write {ONE}."),
        ("run --spec late_signs period=8 true", f"write {ONE}."),
        ("run --spec late_signs period=8 late=2 --offload -- true", f"write {BOTH}."),
        ("run --spec late_signs --set period=8 late=2 -- true", f"write {BOTH}."),
        ("run --spec late_signs --set period=8, late=2 -- true", f"write {BOTH}."),
        ("run --spec 'late_signs period=8' -- true", f"write late_signs {ONE}\n"),
        ("predict --network 1Gbps --hosts 2 --spec late_signs period=8 -- true", f"write {ONE}."),
        ("explain late_signs period=8", f"write {ONE}\n"),
        ("compile late_signs period=8,late=2", f"write {BOTH}\n"),
        ("check late_signs period=8", f"write 'late_signs {ONE}'"),
        ("prebuild late_signs period=8", f"write 'late_signs {ONE}'"),
        ("check late_signs --set period=8,late=2", f"write {BOTH}\n"),
        ("check late_signs --set 'period=8; late = 2'", f"write {BOTH}\n"),
        ("check late_signs --set 'compress=minmax(4,block=8),late=2'", "--set 'compress=minmax(4,block=8)' --set late=2"),
        ("check 'late_signs --set period=8 late=2'", f"write {BOTH}\n"),
        ("check 'late_signs --set period 8'", "like --set period=16"),
        ("check 'late_signs(period=8, late=2)'", f"write late_signs {BOTH}\n"),
        ("check 'late_signs { period = 8 }'", f"write late_signs {ONE}\n"),
        ("check late_signs:period=8", f"write late_signs {ONE}\n"),
        ("check 'late_signs --period 8 -set late=2'", f"write late_signs {BOTH}\n"),
        ("check 'mine.relax period=8'", f"write mine.relax {ONE}\n"),
        ("simulate bf16 --against late_signs period=8", f"--against 'late_signs {ONE}'"),
        ("simulate bf16 --against late_signs --set period=8", f"--against 'late_signs {ONE}'"),
        ("simulate bf16 --against 'late_signs period=8'", f"write late_signs {ONE}\n"),
    ],
)  # fmt: skip
def test_a_mistyped_setting_gets_the_right_form(arguments: str, form: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(shlex.split(arguments)) != 0
    assert form in capsys.readouterr().err


def test_a_mistyped_setting_in_python_gets_the_right_form() -> None:
    with pytest.raises(RelaxError, match=f"write late_signs {ONE}"):
        relaxc.compile("late_signs period=8")


def test_settings_must_be_a_dictionary() -> None:
    with pytest.raises(TypeError, match="settings must be a dictionary"):
        relaxc.compile("late_signs", settings="period=16")
