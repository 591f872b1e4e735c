"""`relaxc run` trains scripts that were written for FSDP2, without a change. PyTorch's own HSDP is the reference."""

import re
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from folders import FSDP_SCRIPTS
from launches import RULE, launch

pytestmark = pytest.mark.slow

IMPORTS = {
    "plain": "torch.distributed.checkpoint,torch.distributed.fsdp",
    "libraries": "transformers.trainer,transformers.models.llama.modeling_llama,lightning",
    "sweep": "torch.distributed.fsdp",
    "titan": "titan_on_cpu",
}
FROM_FX = "the buckets follow the FX graph of the model"
WITH_BITS_OF_HSDP = (
    "hsdp", "gradient_sync", "all_reduce", "divide", "bf16", "clipped", "meta", "chunked", "closure", "compiled",
    "tensor_parallel", "named_dimensions", "replicate_with_fsdp", "method", "teacher",
)  # fmt: skip
PENALTIES = ("penalty_first", "penalty_last", "penalty_alone")
AGAINST_HSDP = (*WITH_BITS_OF_HSDP, "each_pass")


@cache
def run(options: str | None, script: str, *cases: str, network: str = "") -> dict[str, Any]:
    """Return the result of each case, with the `log` before it and the whole `output`. Without `options`, relaxc has no part."""
    return launch(options, IMPORTS[script], FSDP_SCRIPTS / f"{script}.py", cases, network)


def with_allreduce(case: str) -> dict[str, Any]:
    return run("--spec allreduce", "plain", *AGAINST_HSDP, "layers", "replicate", "unfinished", "unfrozen")[case]


def without_relaxc(case: str) -> dict[str, Any]:
    return run(None, "plain", *AGAINST_HSDP)[case]


@pytest.mark.every_case
@pytest.mark.parametrize("case", WITH_BITS_OF_HSDP)
def test_allreduce_gives_the_bits_of_hsdp_with_one_exchange_in_a_step(case: str) -> None:
    found = with_allreduce(case)
    assert found["exchanges"] == 3 and found["bits"] == without_relaxc(case)["bits"], found["log"]
    assert FROM_FX in found["log"] and "no effect" not in found["log"], found["log"]


def test_passes_that_all_exchange_differ_from_hsdp_only_by_rounding() -> None:
    found = with_allreduce("each_pass")
    assert found["exchanges"] == 6
    assert found["weights"] == pytest.approx(without_relaxc("each_pass")["weights"], abs=1e-5)


def test_a_model_without_an_optimizer_keeps_its_gathered_weights() -> None:
    assert with_allreduce("teacher")["gathers"] == [True, False, False]


def test_a_model_whose_root_is_not_sharded_has_a_plan_for_each_layer() -> None:
    found = with_allreduce("layers")
    assert found["bits"] == without_relaxc("hsdp")["bits"] and "attached allreduce" in found["log"], found["log"]


def test_scripts_that_would_train_wrongly_are_refused() -> None:
    assert "RX0457: a named spec can't train a model of replicate()" in with_allreduce("replicate")["error"]
    assert "RX0613" in with_allreduce("unfinished")["error"]
    assert "RX0410" in with_allreduce("unfrozen")["error"]


@pytest.mark.parametrize("shards", ["host", "2"])
def test_the_option_splits_a_flat_mesh_into_replicas(shards: str) -> None:
    cases = ("flat", "flat_tensor_parallel", "flat_named_dimensions", "hsdp", "ddp")
    found = run(f"--spec allreduce --shards {shards}", "plain", *cases)
    assert "--shards doesn't change" not in found["flat"]["log"]
    assert "--shards doesn't change a mesh that already has replicas" in found["hsdp"]["log"]
    assert "--shards doesn't change a model of DistributedDataParallel" in found["ddp"]["log"]
    assert found["flat"]["exchanges"] == 3 and found["flat"]["bits"] == without_relaxc("hsdp")["bits"]
    assert "RX0490: --shards can't split a mesh with dp_mesh_dims" in found["flat_named_dimensions"]["error"]
    parallel = found["flat_tensor_parallel"]
    if shards == "host":  # The ranks of a host are the ranks of tensor parallelism, so a replica has one shard.
        assert parallel["exchanges"] == 3 and parallel["bits"] == without_relaxc("tensor_parallel")["bits"]
    else:
        assert parallel["exchanges"] is None and "has one replica of 2 shards" in parallel["log"]


@pytest.mark.parametrize("options", ["--shards 2", "--spec allreduce --shards 2"])
def test_a_script_trains_on_while_async_save_uses_the_default_group(options: str) -> None:
    found = run(options, "plain", "during_async_save")["during_async_save"]
    assert found["bits"] == without_relaxc("hsdp")["bits"], found["output"]


@pytest.mark.parametrize("options", ["--shards 2", "--spec allreduce --shards 2"])
def test_each_trial_of_a_sweep_may_have_a_new_process_group(options: str) -> None:
    found = run(options, "sweep")
    assert found["trial0"]["weights"] == found["trial1"]["weights"] == found["trial2"]["weights"]


def test_a_script_with_its_own_all_reduce_is_not_told_that_it_has_one_replica() -> None:
    log = run("--spec allreduce", "plain", "with_own_all_reduce")["with_own_all_reduce"]["log"]
    assert log.count("has no effect") == 1 and "set_all_reduce_hook()" in log, log
    assert "one replica" not in log and "--shards" not in log


def test_shards_that_do_not_divide_the_ranks_are_refused() -> None:
    assert "RX0490: --shards 3 doesn't divide the 4 ranks" in run("--shards 3", "plain", "flat")["flat"]["error"]


def test_without_the_option_the_log_has_its_gain_and_its_memory() -> None:
    """The model trains 268,803 parameters. 4 ranks send 3/4 of their 4 bytes twice, and Adam needs 16 bytes."""
    log = run("--spec four_bits", "plain", "flat_and_wide")["flat_and_wide"]["log"]
    assert log.count("has no effect") == 1 and "With `--shards host`, each of the 2 hosts" in log, log
    assert re.search(r"sends 0\.1\d MB per iteration instead of at least 1\.6\d* MB", log), log
    assert re.search(r"needs 2\.[12]\d* MB instead of 1\.[01]\d* MB", log), log


def test_in_automatic_mode_the_advice_has_the_likely_plan_and_the_memory_of_all_models() -> None:
    """A second model without an optimizer adds 4 bytes to Adam's 16. A later model gets no second line."""
    found = run("", "plain", "flat_with_teacher", "flat")["flat_with_teacher"]
    assert re.search(r"needs 2\.[67]\d* MB instead of 1\.3\d* MB", found["log"]), found["log"]
    assert found["output"].count("has no effect") == 1
    assert re.search(
        r"sends 0\.1\d MB per iteration instead of at least 1\.6\d* MB\. This assumes four_bits", found["log"]
    )
    assert "has trained with a plan" in found["output"] and "the spec" not in found["output"], found["output"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "case", "remedy"),
    [("", "flat_named_dimensions", "data_parallel_replicate_degree"), ("--spec adpsgd", "flat", "a synchronous spec")],
)
def test_the_log_does_not_advise_an_option_that_would_be_refused(options: str, case: str, remedy: str) -> None:
    log = run(options, "plain", case)[case]["log"]
    assert "has no effect" in log and remedy in log and "`--shards" not in log, log


def test_no_shard_applies_a_spike_if_another_has_nan() -> None:
    found = run("--spec late_updates", "plain", "spike")["spike"]
    assert "attached late_updates" in found["log"], found["log"]
    assert max(found["largest"]) < 1 and found["skipped"] == [1] * 4


def test_only_one_shard_logs() -> None:
    log = run("--spec dpsgd", "plain", "until_metrics")["until_metrics"]["log"]
    lines = ("attached dpsgd", FROM_FX, "each worker has its own weights", "step 100: waited")
    assert [log.count(line) for line in lines] == [1] * len(lines), log


@pytest.mark.parametrize("spec", ["late_updates", "compress=4bit,delay=1", "two_bits"])
def test_evaluations_change_nothing_and_a_checkpoint_resumes(spec: str) -> None:
    found = run(
        f"--spec {spec}",
        "plain",
        "evaluations",
        "checkpoint",
        "chunked",
        "closure",
        "hsdp",
        "method",
        "tensor_parallel",
    )
    assert found["method"]["bits"] == found["hsdp"]["bits"]
    evaluations, checkpoint = found["evaluations"], found["checkpoint"]
    models = 2 if spec == "late_updates" else 1  # With local steps, each replica has its own weights.
    assert evaluations["with"]["bits"] == evaluations["without"]["bits"]
    assert len(set(evaluations["with"]["bits"])) == len(set(map(tuple, evaluations["losses"]))) == models
    assert checkpoint["loaded"] == [checkpoint["saved"]] * 2
    assert checkpoint["moments"] == [True, True], "the optimizer's state comes from several replicas"
    assert checkpoint["next"][0] == pytest.approx(checkpoint["next"][1], rel=0.05)
    assert max(checkpoint["next"]) < checkpoint["saved"]
    assert all(
        found[case]["exchanges"] == 3 and len(set(found[case]["bits"])) == models
        for case in ("chunked", "closure", "tensor_parallel")
    )


@pytest.mark.parametrize(
    ("options", "case"), [("", "until_switch"), ("--shards host", "flat_until_switch"), ("", "replicate_until_switch")]
)
def test_in_automatic_mode_all_shards_switch_to_one_plan_on_a_slow_link(options: str, case: str) -> None:
    found = run(options, "plain", case, network="10Mbps")[case]
    assert "the run switches to" in found["log"] and "no effect" not in found["log"], found["log"]
    assert all(plans == found["plans"][0] for plans in found["plans"]) and len(set(found["bits"])) == 1
    assert found["losses"][-1] < found["losses"][0]


# --- scripts that believe that their shards span all ranks

SEEDS = ("own_seeds", "own_seeds_on_meta")
NORMS = ("norm_over_all", "norm_over_last")
HSDP_CASES = {
    "--shards 2": (*SEEDS, *NORMS, *PENALTIES, "noise_once", "noise_always", "distributed", "assigned", "load_by_rank"),
    "--shards 2 --spec allreduce": (*SEEDS, *NORMS, *PENALTIES, "distributed", "assigned", "load_by_rank"),
    "--shards 1": (*SEEDS, *NORMS),
    "--shards 2 --spec late_updates": ("penalty_first", "penalty_last"),
}
EXACT = ("--shards 2", "--shards 2 --spec allreduce")


@pytest.fixture(scope="module")
def of_torch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """Return the results without relaxc. This run also saves the files that the case `load_by_rank` loads."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FILES_OF_RANKS", str(tmp_path_factory.mktemp("ranks")))
        yield run(None, "plain", "save_by_rank", "distributed", *PENALTIES)


def hsdp(options: str, case: str) -> dict[str, Any]:
    return run(options, "plain", *HSDP_CASES[options])[case]


@pytest.mark.usefixtures("of_torch")
@pytest.mark.parametrize("options", [*EXACT, "--shards 1"])
def test_replicas_and_their_copies_are_equal_although_each_rank_has_its_own_seed(options: str) -> None:
    for case in SEEDS:
        found = hsdp(options, case)
        assert found["distances"] == [0] * 4 and len(set(found["bits"])) == len(set(found["average"])) == 1
    assert len(set(hsdp(options, "own_seeds")["clones"])) == 1
    assert "take the weights of the first replica" in hsdp(options, "own_seeds_on_meta")["log"]


@pytest.mark.usefixtures("of_torch")
def test_replicas_that_come_to_differ_are_repaired_once_and_then_refused() -> None:
    once = hsdp("--shards 2", "noise_once")
    assert len(set(once["bits"])) == 1 and "differently before step" in once["log"]
    assert "RX0496: the replicas that --shards has made differ again" in hsdp("--shards 2", "noise_always")["error"]


@pytest.mark.usefixtures("of_torch")
@pytest.mark.parametrize("options", [*EXACT, "--shards 1"])
def test_the_log_states_the_rule_for_sums_of_local_shards_once(options: str) -> None:
    over_all, replicas = hsdp(options, "norm_over_all"), 4 // int(options.split()[1])
    (line,) = [line for line in over_all["output"].splitlines() if RULE in line]
    assert f"has made {replicas} replicas" in line and "the last dimension of `parameter.device_mesh`" in line
    assert over_all["ratios"] == pytest.approx([replicas] * 3, rel=1e-5)
    assert hsdp(options, "norm_over_last")["ratios"] == pytest.approx([1] * 3, rel=1e-5)


def test_a_compiled_model_and_optimizer_train_with_shards() -> None:
    assert "error" not in run("--shards 2", "plain", "compiled_step")["compiled_step"]


@pytest.mark.parametrize("options", EXACT)
def test_tensors_on_the_flat_mesh_are_loaded(options: str, of_torch: dict[str, Any]) -> None:
    assert hsdp(options, "distributed")["weights"] == pytest.approx(of_torch["distributed"]["weights"], abs=1e-5)
    assert hsdp(options, "load_by_rank")["weights"] == pytest.approx(of_torch["save_by_rank"]["weights"], abs=1e-5)
    assert "RX0496: the script has put head.weight on its own mesh" in hsdp(options, "assigned")["error"]


@pytest.mark.every_case
@pytest.mark.parametrize("case", PENALTIES)
@pytest.mark.parametrize("options", EXACT)
def test_a_penalty_on_the_sharded_weights_trains_as_with_hsdp(
    options: str, case: str, of_torch: dict[str, Any]
) -> None:
    found = hsdp(options, case)
    assert found["weights"] == pytest.approx(of_torch[case]["weights"], abs=1e-6) and len(set(found["bits"])) == 1


@pytest.mark.usefixtures("of_torch")
@pytest.mark.parametrize("case", ["penalty_first", "penalty_last"])
def test_a_penalty_trains_with_local_steps(case: str) -> None:
    found = hsdp("--shards 2 --spec late_updates", case)
    assert found["exchanges"] == 3 and len(set(found["bits"])) == 2, "each of the two replicas has its own weights"


def test_files_of_another_number_of_shards_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FILES_OF_RANKS", str(tmp_path))
    same = run("--shards 1", "plain", "save_by_rank", "load_by_rank")
    assert same["load_by_rank"]["bits"] == same["save_by_rank"]["bits"]
    assert "RX0496: the loaded tensor" in run("--shards 2", "plain", "load_by_rank")["load_by_rank"]["error"]


# --- a pipeline of 2 stages in each of 2 emulated hosts


def pipeline(options: str | None) -> dict[str, Any]:
    return run(options, "plain", "pipeline", network="1Gbps")["pipeline"]


def test_a_pipeline_has_the_bits_of_torch_with_allreduce() -> None:
    found = pipeline("--spec allreduce")
    assert found["exchanges"] == 12 and found["bits"] == pipeline(None)["bits"], found["log"]


def test_a_pipeline_sends_few_bytes_with_the_spec_that_automatic_mode_advises() -> None:
    automatic, found, of_torch = pipeline(""), pipeline("--spec four_bits"), pipeline(None)
    assert automatic["bits"] == of_torch["bits"] and "`--spec four_bits` trains" in automatic["log"], automatic["log"]
    print(f"{found['sent'] / of_torch['sent']:.1%} of {of_torch['sent']} bytes")
    assert found["sent"] < 0.15 * of_torch["sent"] and found["bits"][:2] == found["bits"][2:]


# --- code bases, on 2 emulated hosts with 2 processes each

FIRST_CASES = {"libraries": "trainer", "titan": "trained"}
TITAN = "torchtitan==0.5.0 spmd_types==0.3.1 torch_remat==0.2.3 torch_checkpointing==0.1.2 attn-gym==0.0.21 einops"
SAVED = 12
"""The step of the checkpoint from which the case `resumed` goes on."""


def code_base(script: str, spec: str | None) -> dict[str, Any]:
    if script == "titan" and find_spec("torchtitan") is None:
        pytest.skip(f"needs `pip install --no-deps {TITAN}`")
    cases = [FIRST_CASES[script], *(["resumed"] if spec else [])]
    if script == "libraries" and spec in (None, "allreduce"):
        cases += ["accelerate", "lightning", "distributed_config", "flat_pretrained"]
        cases += [] if spec else ["attached_pretrained"]
    return run(spec and f"--spec {spec} --shards host", script, *cases, network="1Gbps")


@pytest.mark.parametrize(
    ("script", "case", "steps"),
    [
        ("libraries", "trainer", 16),
        ("libraries", "accelerate", 3),
        ("libraries", "lightning", 3),
        ("libraries", "distributed_config", 3),
        ("libraries", "flat_pretrained", 3),
        ("titan", "trained", 16),
    ],
)
def test_a_code_base_has_the_bits_of_hsdp_with_allreduce(script: str, case: str, steps: int) -> None:
    found = code_base(script, "allreduce")[case]
    assert found["exchanges"] == steps and found["bits"] == code_base(script, None)[case]["bits"], found["log"]
    assert FROM_FX in found["log"], found["log"]


def test_a_plan_attaches_to_a_model_that_transformers_has_sharded_while_loading() -> None:
    found = code_base("libraries", None)
    assert found["attached_pretrained"]["bits"] == found["flat_pretrained"]["bits"]
    assert found["attached_pretrained"]["exchanges"] == 3 and found["attached_pretrained"]["bytes"] > 0


@pytest.mark.parametrize(("spec", "fraction"), [("allreduce", 1.02), ("four_bits", 0.16), ("late_updates", 0.05)])
@pytest.mark.parametrize("script", FIRST_CASES)
def test_a_code_base_sends_fewer_bytes_and_resumes_at_the_same_loss(script: str, spec: str, fraction: float) -> None:
    found, hsdp = code_base(script, spec), code_base(script, None)[FIRST_CASES[script]]
    whole, resumed = found[FIRST_CASES[script]], found["resumed"]
    sent, of_hsdp = (each["sent"][SAVED - 1] - each["sent"][0] for each in (whole, hsdp))
    print(
        f"{script}, {spec}: {sent / of_hsdp:.1%} of {of_hsdp} bytes; {whole['losses'][-5:]}, {resumed['losses'][-4:]}"
    )
    print(*{line for line in whole["log"].splitlines() if "relaxc: " in line}, sep="\n")
    assert sent <= fraction * of_hsdp and whole["losses"][-1] < whole["losses"][0]
    if spec == "allreduce":
        assert resumed["bits"] == whole["bits"]
    # With local steps all replicas resume from the weights of the first one.
    assert resumed["losses"][-4:] == pytest.approx(whole["losses"][-4:], rel=0.1 if spec == "late_updates" else 0.01)
