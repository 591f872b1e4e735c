"""The output of `relaxc predict`, and its options. tests/integrations/run/test_predict_script.py runs real scripts."""

import re
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from invented_efficiencies import invent
from sample_plans import profile_of
from torch import nn

from relaxc.cli import main
from relaxc.model.profile import estimated_profile
from relaxc.plan.parameters import Parameter
from relaxc.predict import efficiency
from relaxc.predict.script_profile import ScriptProfile

SHIPPED = efficiency.shipped
Predict = Callable[..., str]
PROFILE = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])


@pytest.fixture
def predict(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Predict:
    """Runs the command for a model whose iteration takes about 0.1 s, and returns the output."""
    monkeypatch.setattr("relaxc.cli.model_options.profile_of", lambda *options: PROFILE)
    invent(monkeypatch)

    def run(*options: str, workers: int = 4) -> str:
        arguments = ["predict", "--model", "m", "--computation", "0.1", f"--workers={workers}", *options]
        assert main.status(arguments) == 0
        return capsys.readouterr().out

    return run


def rows_of(out: str) -> dict[str, list[str]]:
    lines = [re.split(r"\s{2,}", line.lstrip("->").strip()) for line in out.split("\n\n")[1].splitlines()]
    return {name: figures for name, *figures in lines}


def prose(out: str) -> str:
    return " ".join(out.split())


def commands_of(out: str) -> list[str]:
    return re.findall(r"^    (relaxc .*)", out, re.MULTILINE)


def test_the_recommended_specs_stand_beside_ddp_and_one_host(predict: Predict) -> None:
    rows = rows_of(out := predict("--network", "20Mbps, 1ms"))
    assert "benchmark: 2 tasks of 100 steps with 4 workers." in prose(out)
    assert rows.pop("plan") == ["time to a loss", "step", "efficiency", "bytes", "memory"]
    named = ["late_updates", "late_signs"]
    assert list(rows) == ["DDP", "DDP, fp16 hook", "four_bits", "three_bits", "two_bits", *named, "one host alone"]
    ratio, _, efficiency, sent, _ = rows["DDP, fp16 hook"]
    assert 0.5 < float(ratio) < 0.7 and (efficiency, sent) == ("1.00", "50 %")
    assert rows["late_signs"][2] == "0.75 (0.70 to 0.80)"
    assert (rows["DDP"][0], rows["DDP"][3]) == ("1.000", "100 %")


def test_it_says_which_plan_a_run_would_take_and_names_a_much_faster_spec(predict: Predict) -> None:
    out = predict("--network", "5Mbps, 1ms")
    assert re.findall(r"^-> +(\w+)", out, re.MULTILINE) == ["two_bits"]
    assert "Autotuning would probably pick two_bits" in prose(out)
    assert re.search(
        r"late_updates would reach the loss \S+ times as fast .* It does worse with non-IID data", prose(out)
    )
    assert commands_of(out) == ["relaxc run -- COMMAND", "relaxc run --spec late_updates -- COMMAND"]
    assert out.startswith("4 hosts would pay off")


def test_ddp_or_one_host_alone_can_be_fastest(predict: Predict) -> None:
    out = predict("--network", "1000Gbps, 1us")
    assert "would probably stay with DDP" in prose(out) and commands_of(out) == ["relaxc run -- COMMAND"]
    assert predict("--network", "100kbps, 1ms").startswith("4 hosts would not pay off")


def test_a_fixed_global_batch_gets_its_own_verdict(predict: Predict) -> None:
    """Four hosts then compute for 25 ms in a step, and one host needs no more steps than they do."""
    fixed = r"If your script keeps it fixed, they (.*?): `.*?` is then (\S+) times as fast as one host"
    verdict, speed_up = re.search(fixed, prose(predict("--network", "1000Gbps, 1us"))).groups()
    assert verdict == "would pay off" and 3.9 < float(speed_up) <= 4
    out = prose(predict("--network", "20Mbps, 100ms"))
    verdict, speed_up = re.search(fixed, out).groups()
    assert out.startswith("4 hosts would pay off") and verdict == "would not pay off" and float(speed_up) < 1


def test_more_hosts_are_never_rated_lower_on_a_link_that_takes_no_time(
    predict: Predict, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(efficiency, "shipped", SHIPPED)
    outputs = (prose(predict("--network", "100000Gbps, 0us", workers=hosts)) for hosts in (2, 3, 4, 5, 8, 16, 17))
    speed_ups = [float(re.search(r"(\S+) times as fast as one host alone", out)[1]) for out in outputs]
    assert speed_ups == sorted(set(speed_ups))


def test_a_long_first_broadcast_is_named(predict: Predict) -> None:
    """Gloo sends two copies of the 404 kB from the first of four hosts, and TCP takes 7 % of the link."""
    assert "the first host broadcasts its own, which takes 13.9 s." in prose(predict("--network", "500kbps, 1ms"))
    assert "broadcasts" not in predict("--network", "5Mbps, 1ms")


def test_an_efficiency_that_was_measured_only_with_fewer_workers_is_marked(predict: Predict) -> None:
    assert "~" not in predict("--network", "20Mbps, 1ms, per_host=2", workers=8), "4 hosts are 4 workers"
    out = predict("--network", "20Mbps, 1ms", workers=7)
    rows = rows_of(out)
    assert [rows[name][2] for name in ("DDP", "late_signs")] == ["1.00", "~0.60 (0.54 to 0.67)"]
    assert rows["one host alone"][2] == "~0.22"
    assert "An efficiency marked with ~ is extrapolated" in prose(out)


def test_the_bytes_of_a_bf16_model(predict: Predict, monkeypatch: pytest.MonkeyPatch) -> None:
    profile = profile_of([512 * 200], forward=0.05, backward=0.05)
    in_bf16 = replace(profile, parameters=tuple(replace(p, shape=(512, 200), dtype="bf16") for p in profile.parameters))
    monkeypatch.setattr("relaxc.cli.model_options.profile_of", lambda *options: in_bf16)
    rows = rows_of(predict("--network", "20Mbps, 1ms"))
    assert rows["four_bits"][3] == "24.8 %", "about 4 of 16 bits"
    assert "DDP, fp16 hook" not in rows


def masked_model() -> nn.Module:
    model = nn.Linear(250, 400, bias=False)
    model.register_buffer("mask", torch.ones(400_000, dtype=torch.bool))
    return model


def test_the_buffers_of_a_model_count_for_each_plan_that_keeps_the_replicas_equal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The buffers are as large as the gradients."""
    monkeypatch.setattr("relaxc.cli.model_options.import_object", lambda _: masked_model)
    options = ["predict", "--hosts", "2", "--model", "mine:model", "--computation", "0.1", "--network"]
    assert main.status([*options, "1Mbps"]) == 0
    rows = rows_of(out := capsys.readouterr().out)
    fractions = [
        float(rows[name][3].removesuffix(" %")) for name in ("DDP", "DDP, fp16 hook", "two_bits", "late_signs")
    ]
    assert fractions == pytest.approx([100, 75, 54, 0.4], abs=0.2)
    assert float(rows["two_bits"][0]) > 0.5 > float(rows["late_signs"][0])
    assert prose(out).count("DDP broadcasts 0.40 MB of buffers") == 1
    assert main.status([*options, "10Gbps"]) == 0 and "buffers" not in capsys.readouterr().out


def test_low_rank_is_never_offered_however_much_time_it_would_save(
    predict: Predict, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def output(**facts: bool) -> str:
        profile = estimated_profile([Parameter(0, "matrix", (4096, 4096), "f32")], 0.1, "cuda")
        script = ScriptProfile(profile=profile, is_wrapped=True, **facts)
        monkeypatch.setattr("relaxc.cli.predict.measure_script", lambda *_: (script, 0))
        assert main.status(["predict", "--network", "5Mbps", "--hosts=4", "--", "true"]) == 0
        return capsys.readouterr().out

    out = output(suits_local_steps=False)
    assert commands_of(out) == ["relaxc run -- COMMAND", "relaxc run --spec two_bits -- COMMAND"] and "late_" not in out
    assert "low_rank" not in out + output(suits_local_steps=True) + predict("--network", "5Mbps")
    assert "fp16" not in output(is_sharded=True)


def test_a_script_and_a_model_get_the_same_report(
    predict: Predict, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    script = ScriptProfile(profile=PROFILE, is_wrapped=True, suits_local_steps=True)
    monkeypatch.setattr("relaxc.cli.predict.measure_script", lambda *_: (script, 0))
    for_model = prose(predict("--network", "5Mbps"))
    measured = (
        "Measured: 101,000 trained parameters, 1 process on cpu. "
        "If the script makes collectives only with several processes, start two to see them. "
    )
    for size in ("--hosts=4", "--workers=4"):
        assert main.status(["predict", "--network", "5Mbps", size, "--", "true"]) == 0
        for_script = prose(capsys.readouterr().out)
        assert for_script.replace(measured, "") == for_model


@pytest.mark.parametrize(
    ("options", "run_options"),
    [(["--offload"], "--offload"), (["--shards", "2"], "--shards 2"), (["--shards", "host"], "--shards host")],
)
def test_the_commands_have_the_options_of_the_prediction(
    predict: Predict, options: list[str], run_options: str
) -> None:
    out = predict("--network", "5Mbps, per_host=2", *options)
    assert out.startswith("2 hosts would") and commands_of(out)[0] == f"relaxc run {run_options} -- COMMAND"


@pytest.mark.slow
def test_a_tuned_spec_is_ranked_with_its_measured_efficiency(predict: Predict, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(efficiency, "shipped", SHIPPED)
    out = predict("--network", "5Mbps", "--spec", "late_signs", "--set", "period=16")
    assert out == predict("--network", "5Mbps", "--spec", "late_signs --set period=16")
    usual, tuned = (rows_of(out)[name] for name in ("late_signs", "late_signs --set period=16"))
    assert float(tuned[3].split()[0]) == pytest.approx(float(usual[3].split()[0]) / 4, rel=0.02)
    assert float(tuned[2].split()[0]) < float(usual[2].split()[0])
    assert re.search(r"late_signs --set period=16 would reach the loss 0\.\d\d times as fast as late_", prose(out))
    assert commands_of(out)[-1] == "relaxc run --spec late_signs --set period=16 -- COMMAND"


def test_a_spec_that_was_not_measured_gets_the_efficiency_that_it_needs(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def output(*options: str, **facts: object) -> str:
        script = ScriptProfile(profile=PROFILE, is_wrapped=True, **facts)
        monkeypatch.setattr("relaxc.cli.predict.measure_script", lambda *_: (script, 0))
        assert main.status(["predict", "--network", "1Mbps, 20ms", "--hosts=4", "--spec", *options, "--", "true"]) == 0
        return capsys.readouterr().out.strip()

    options, name = ("late_signs", "--set", "compress=2bit"), "late_signs --set compress=2bit"
    out = output(*options)
    ratio, step, measured, *_ = rows_of(out)[name]
    assert (ratio, measured) == ("unknown", "not measured")
    assert "sooner than two_bits only if its efficiency is above 0." in prose(out) and "may be unable" in prose(out)
    out = output(*options, calls=["barrier at train.py:1"], suits_local_steps=True)
    assert float(rows_of(out)[name][1].split()[0]) > float(step.split()[0]) and "may be unable" not in prose(out)
    out = output("compress=8bit, delay=0", "--set", "compress=topk(50%)")
    assert "later than two_bits, even with an efficiency of 1" in prose(out)
    assert commands_of(out)[-1] == "relaxc run --spec 'compress=8bit, delay=0' --set 'compress=topk(50%)' -- COMMAND"


@pytest.mark.parametrize("spec", ["two_bits", "local_sgd", "diloco", "choco", "adpsgd", "low_rank", "delay=1"])
def test_a_spec_of_each_family_gets_one_row(predict: Predict, spec: str) -> None:
    out = predict("--network", "5Mbps, per_host=2", "--spec", spec, workers=8)
    assert len(re.findall(rf"^(?:->)? +{spec}  ", out, re.MULTILINE)) == 1


def test_a_wrong_spec_is_refused_before_the_script_starts(capsys: pytest.CaptureFixture[str]) -> None:
    for options, error in ((["--spec", "bf16", "--set", "a=1"], "RX0109"), (["--set", "a=1"], "needs --spec")):
        assert main.status(["predict", "--network", "5Mbps", "--hosts=2", *options, "--", "false"]) != 0
        assert error in (said := capsys.readouterr().err) and "measuring" not in said


def test_one_host_is_compared_only_with_ddp(predict: Predict) -> None:
    out = predict("--network", "5Mbps, per_host=4")
    assert re.match(r"With `relaxc run`, one host reaches a given loss \S+ times as fast as with DDP", out)
    assert "one host alone" not in prose(out)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--network 1Gbps --hosts 2", "give a script's command after --"),
        ("--network 1Gbps --hosts 2 --", "the command is missing"),
        ("--network 1Gbps --hosts 2 --model m --computation 1 -- true", "not both. The command is `true`"),
        ("python train.py --network=1Gbps --hosts 2", "--network comes after `python`"),
        ("--network 1Gbps, 200us --hosts 2 --model m --computation 1", "--hosts comes after `200us`"),
        ("--network 1Gbps --hosts 2 --model m", "--computation SECONDS, or measure your script with `relaxc predict"),
        ("--network 1Gbps --hosts 2 --sample s -- true", "--sample applies only to --model"),
        ("--network 1Gbps --hosts 2 --computation 1 -- true", "--computation applies only to --model"),
        ("--network 1Gbps --hosts 2 --workers 2 -- true", "either --hosts or --workers"),
        ("--network 1Gbps --hosts 2 --shards host --model m --computation 1", "per_host=8"),
    ],
)
def test_options_that_do_not_fit_together_are_refused(
    arguments: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.status(["predict", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("hosts", "workers"), [(2, 2), (16, 16), (20, 16)])
def test_the_efficiencies_are_for_the_number_of_hosts(
    predict: Predict, monkeypatch: pytest.MonkeyPatch, hosts: int, workers: int
) -> None:
    monkeypatch.setattr(efficiency, "shipped", SHIPPED)
    text = prose(predict("--network", "5Mbps, 1ms", workers=hosts))
    assert f"steps with {workers} workers (late_updates, late_signs" in text
    assert ("is extrapolated" in text) == (hosts > workers)


def test_a_step_that_several_gpus_have_measured_includes_their_mean(
    predict: Predict, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def output(processes: int, inner: str) -> str:
        script = ScriptProfile(profile=replace(PROFILE, device="cuda"), is_wrapped=True, processes=processes)
        monkeypatch.setattr("relaxc.cli.predict.measure_script", lambda *_: (script, 0))
        assert main.status(["predict", "--network", f"1Gbps, per_host=2, {inner}", "--hosts=2", "--", "true"]) == 0
        return capsys.readouterr().out

    steps = [re.findall(r"four_bits +\S+ +(\d+) ms", output(processes, "inner=1MB/s"))[0] for processes in (1, 2)]
    assert int(steps[0]) - int(steps[1]) == pytest.approx(404, abs=5)
    assert "assumed to have NVLink" in prose(output(2, "1ms"))
