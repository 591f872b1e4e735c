"""What all commands share: the help, the completion, and the forms in which they take a spec."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from invented_efficiencies import invent
from sample_plans import profile_of

import relaxc
from relaxc.base.run_environment import SPEC
from relaxc.cli.commands import COMMANDS, GROUPS, parse_arguments
from relaxc.cli.main import status
from relaxc.cli.run import STARTUP
from relaxc.compiler import pipeline
from relaxc.integrations.ddp.wrapper import plan_of

TEXT = "relax gradients { delay = 1 }"
MODEL = ["--model", "m", "--computation", "0.1", "--workers", "4"]
SIMULATION = ["--task", "quadratic", "--workers", "2", "--iterations", "2"]
USES_OF_A_SPEC = [
    ["run", "--spec", "SPEC", "--", "true"],
    ["check", "SPEC"],
    ["format", "SPEC"],
    ["new", "copy", "--from", "SPEC"],
    ["compile", "SPEC"],
    ["prebuild", "SPEC"],
    ["explain", "SPEC"],
    ["explain", "SPEC", *MODEL, "--network", "1Gbps"],
    ["predict", "--spec", "SPEC", *MODEL, "--network", "1Gbps"],
    ["simulate", "SPEC", *SIMULATION],
    ["simulate", "allreduce", "--against", "SPEC", *SIMULATION],
]


@pytest.fixture(autouse=True)
def in_a_folder_with_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    profile = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])
    monkeypatch.setattr("relaxc.cli.model_options.profile_of", lambda *options: profile)
    monkeypatch.setattr("relaxc.cli.prebuild.build_default_plans", lambda *_: None)
    invent(monkeypatch)
    monkeypatch.chdir(tmp_path)


def help_of(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert status(arguments) == 0
    return capsys.readouterr().out


def test_the_help_groups_the_commands_and_begins_with_compile_and_run(capsys: pytest.CaptureFixture[str]) -> None:
    text = help_of(capsys, "-h")
    assert text == help_of(capsys, "--help") == help_of(capsys)
    sections = re.findall(r"^([\w ]+):\n((?:  .*\n)+)", text, re.MULTILINE)
    listed = {title: re.findall(r"^  (\w+)", body, re.MULTILINE) for title, body in sections}
    assert next(iter(listed.values())) == ["compile", "run"]
    assert all(listed[title] == list(group) for title, group in GROUPS.items())


@pytest.mark.parametrize("example", [example for command in COMMANDS.values() for example in command.examples])
def test_the_examples_of_the_help_are_valid(example: str, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = shlex.split(example)
    assert parse_arguments(arguments) and f"\n  relaxc {example}\n" in help_of(capsys, arguments[0], "-h")


@pytest.mark.parametrize("command", COMMANDS)
def test_all_commands_have_one_style_of_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    text = help_of(capsys, command, "-h")
    assert text == help_of(capsys, command, "--help")
    assert text.startswith(f"usage: relaxc {command} [-h]") and "\noptions:\n" in text and "<bool>" not in text


def test_another_program_keeps_its_options() -> None:
    for separator in ([], ["--"]):
        parsed = parse_arguments(["hosts", "--network", "1Gbps", *separator, "python", "-h", "--hosts", "9"])
        assert parsed["command"] == ["python", "-h", "--hosts", "9"] and parsed["count"] == 2
    assert status(["hosts", "--network", "1Gbps"]) == 2


def test_bash_completes_commands_options_and_specs(tmp_path: Path) -> None:
    (tmp_path / "four.relax").touch()
    (tmp_path / "four.txt").touch()
    script = f"""
        relaxc() {{ {sys.executable} -m relaxc "$@"; }}
        eval "$(relaxc --completion bash)"
        function=$(complete -p relaxc | sed -E 's/.*-F ([^ ]+).*/\\1/')
        for COMP_LINE in 'relaxc ex' 'relaxc predict --comp' 'relaxc simulate bf16 --against four'; do
            COMP_POINT=${{#COMP_LINE}}
            $function relaxc
            echo ${{COMPREPLY[@]}}
        done
    """
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["explain", "--computation", "four_bits four.relax"], done.stderr


def use_everywhere(spec: str) -> None:
    for use in USES_OF_A_SPEC:
        assert status([spec if word == "SPEC" else word for word in use]) == 0, use
    Path("copy.relax").unlink()
    assert relaxc.compile(spec).manifest.hash == relaxc.compile(pipeline.read_spec(spec).text).manifest.hash


def test_no_command_with_a_spec_is_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    with_a_spec = {command for command in COMMANDS if "SPEC" in help_of(capsys, command, "-h")}
    assert with_a_spec == {use[0] for use in USES_OF_A_SPEC}


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["allreduce", "my spec.relax", "my plan", TEXT, f"# {'long ' * 1000}\n{TEXT}"],
                         ids=["name", "file", "plan", "text", "long text"])  # fmt: skip
def test_every_form_of_a_spec_works_everywhere(spec: str) -> None:
    Path("allreduce").mkdir()  # a folder that is no plan does not hide the library
    Path("my spec.relax").write_text(TEXT)
    assert status(["compile", TEXT, "-o", "my plan"]) == 0
    use_everywhere(spec)


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["./plan", "delay=1"])
def test_a_spec_with_settings_works_everywhere(spec: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["compile", "delay=1", "-o", "plan"]) == 0
    tuned = f"{spec} --set delay=2"
    for use in USES_OF_A_SPEC:
        assert status([tuned if word == "SPEC" else word for word in use]) == 0, use
    assert "delay = 2" in Path("copy.relax").read_text()
    assert status(["run", "--spec", tuned, "--", "sh", "-c", f'grep -q "delay = 2" "${SPEC}/spec.relax"']) == 0
    plans = relaxc.compile(tuned), plan_of(tuned, None), plan_of(tuned, {"delay": 3})
    assert [plan.manifest.longest_delay for plan in plans] == [2, 2, 3]
    assert re.search(r"^- \S+ --set delay=2", capsys.readouterr().out, re.MULTILINE), "the curve of `simulate`"


def test_only_load_and_the_wrapper_and_run_use_the_binaries_of_a_folder() -> None:
    assert status(["compile", "param n = 1\nrelax gradients { delay = n }", "-o", "plan"]) == 0
    folder = Path("plan").resolve()
    assert relaxc.load("plan").folder.resolve() == plan_of("./plan", None).folder.resolve() == folder
    assert status(["run", "--spec", "./plan", "--", "sh", "-c", f'test "${SPEC}" = "{folder}"']) == 0
    assert relaxc.compile("./plan").folder.resolve() != folder
    assert relaxc.compile("./plan", settings={"n": 2}).manifest.bodies[0].staleness == 2
    (folder / "spec.relax").write_text("relax gradients { delay = 2 }")
    assert relaxc.compile(folder).manifest.bodies[0].staleness == 2


def test_a_plan_in_the_working_directory_does_not_hide_the_library() -> None:
    assert status(["compile", TEXT, "-o", "allreduce"]) == 0
    for plan in (relaxc.compile("allreduce"), plan_of("allreduce", None)):
        assert plan.manifest.bodies[0].staleness == 0
    assert status(["run", "--spec", "allreduce", "--", "sh", "-c", f'! grep -q delay "${SPEC}/spec.relax"']) == 0


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("run --spec compress=8bit, topology=ring -- true", "needs quotes: --spec 'compress=8bit, topology=ring'"),
        ("run --spec relax gradients -- true", "needs quotes: --spec 'relax gradients'"),
        ("hosts --network 200Mbps, 25ms -- true", "needs quotes: --network '200Mbps, 25ms'"),
        ("predict --network 1Gbps, 200us --hosts 2 -- true", "needs quotes: --network '1Gbps, 200us'"),
        ("predict --spec bf16 --network 1Gbps, 200us -- true", "needs quotes: --network '1Gbps, 200us'"),
        ("predict --spec bf16 --network 1Gbps, per_host=2 -- true", "needs quotes: --network '1Gbps, per_host=2'"),
        ("predict --network 1Gbps --spec relax gradients -- true", "needs quotes: --spec 'relax gradients'"),
        ("run --spec bf16 --hosts 2 -- true", "unrecognized arguments: --hosts"),
    ],
)
def test_a_wrong_value_of_an_option_gets_the_right_option(
    arguments: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status(arguments.split()) == 2
    assert advice in capsys.readouterr().err


def test_a_command_may_have_its_own_double_dash() -> None:
    assert parse_arguments(["run", "--spec", "bf16", "env", "--", "true"])["command"] == ["env", "--", "true"]
    assert parse_arguments(["run", "--spec", "bf16", "A=1", "env", "--", "true"])["command"] == ["env", "--", "true"]


@pytest.mark.parametrize("options", ["run", "predict --network 1Gbps --hosts 2"])
def test_variables_may_stand_before_the_command(options: str, capfd: pytest.CaptureFixture[str]) -> None:
    command = ["A=0,1", "B=x=y z", "PYTHONPATH=own", "sh", "-c", 'echo "$A|$B|$PYTHONPATH|$0"', "C=2"]
    status([*options.split(), "--", *command])
    assert capfd.readouterr().out == f"0,1|x=y z|{STARTUP}:own|C=2\n"


def test_variables_alone_are_no_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["run", "--", "A=1 torchrun train.py"]) == 2
    assert "the command is missing: write it at the end, after --, and without quotes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("-- --shards host true", "write the options of relaxc before --"),
        ("--shards hosts -- true", "`host` or a number"),
    ],
)
def test_a_misplaced_or_misspelled_option(words: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["run", *words.split()]) == 2 and error in capsys.readouterr().err


def test_a_spec_that_is_given_as_text_has_the_same_name_as_in_python() -> None:
    """The log prints the statements of a spec with this name."""
    assert status(["run", "--spec", TEXT, "--", "sh", "-c", 'cp -r "$RELAXC_SPEC" of_run']) == 0
    assert status(["compile", TEXT]) == 0
    plans = (relaxc.load("of_run"), relaxc.load("build/text"), relaxc.compile(TEXT))
    assert {plan.manifest.spec for plan in plans} == {pipeline.TEXT}


def test_the_store_does_not_take_a_default_port_of_torchrun() -> None:
    """The store also listens on the next port."""
    assert {(port := parse_arguments(["store"])["port"]), port + 1}.isdisjoint({29400, 29500})
