"""Scripts that once trained wrongly or crashed, and a few random ones, train as they do with plain torch."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import fuzz
import gpu
import pytest
from cases import pairs, short_or_full, some_of
from fuzzing.stages import Fault, Refusal, verdict_of
from random_scripts.comparison import Comparison
from random_scripts.generator import NEW_OPTIMIZER, STEP, first_lines, random_script
from random_scripts.script import COMPRESSED, EXACT, Script

TRAIN = ("backward(model)", STEP)
MANUAL = "model.set_manual_backward_finalization(True)"


def script_of(*lines: str, setup: tuple[str, ...] = (), kind: str = "hsdp") -> Script:
    """Return a script with `lines` between ordinary steps."""
    layout = (2,) if kind == "ddp" else (2, short_or_full(1, 2))
    return Script(kind, layout, (*first_lines(kind, layout, [], list(setup)), *TRAIN, *TRAIN, *lines, *TRAIN, *TRAIN))


SERVED = {
    "assigned": (f"reload(model, assign=True); {NEW_OPTIMIZER}",),
    "assigned_in_a_step": ("backward(model)", f"reload(model, assign=True); {NEW_OPTIMIZER}"),
    "unfrozen": ("model.norm.requires_grad_(False)", f"reload(model, assign=True); {NEW_OPTIMIZER}", *TRAIN, *TRAIN,
                 f"model.norm.requires_grad_(True); {NEW_OPTIMIZER}"),
    "moved": ("model.cpu()", "(penalty(model) + loss(model)).backward()", "model.cpu()", STEP),
    "moved_while_frozen": ("model.norm.requires_grad_(False)", "model.cpu()"),
    "converted_and_back": ("model.double()", "model.float()"),
    "emptied": ("reload(model, lambda net: net.to_empty(device=device))",),
    "emptied_on_meta": ("reload(model, lambda net: net.to_empty(device='meta').to_empty(device=device))",),
    "penalty_after_a_nested_pass": ("(penalty(model) + loss(model, repeats=1)).backward()", STEP),
    "swapped_buffer": ("swaps = torch.__future__.set_swap_module_params_on_conversion", "swaps(True); reload(model); swaps(False)"),
    "reduced_twice": ("backward(model, repeats=2)", STEP),
}  # fmt: skip


@pytest.mark.parametrize(("case", "kind"), pairs(SERVED, ("hsdp", "shards")))
def test_a_plan_goes_on_in_both_modes(comparison: Comparison, case: str, kind: str) -> None:
    script = script_of(*SERVED[case], kind=kind)
    expected = comparison.with_torch(script)
    for switches in (None, (1,)):
        assert comparison.compare(replace(script, switches=switches), expected)[0].exchanges >= 2


@pytest.mark.parametrize("switches", [(1,), (3,), (1, 3), (1, 4), (4,)])
def test_a_switch_between_two_micro_batches_loses_neither(comparison: Comparison, switches: tuple[int, ...]) -> None:
    without = "model.hidden.set_requires_all_reduce({})".format
    script = script_of(without(False), "backward(model)", "backward(model)", without(True))
    comparison.compare(replace(script, switches=switches))


RECOVERIES = {
    "reset": ("model.reset_iter_state()",),
    "reset_and_zeroed": ("model.reset_iter_state()", "optimizer.zero_grad(set_to_none=False)"),
    "reset_in_inference_mode": ("with torch.inference_mode(): model.reset_iter_state()",),
    "not_reset": ("optimizer.zero_grad()",),  # FSDP then reduces no further gradient.
}


@pytest.mark.parametrize(("case", "kind"), pairs(RECOVERIES, ("hsdp", "shards")))
def test_automatic_mode_goes_on_after_an_exception_in_backward(comparison: Comparison, case: str, kind: str) -> None:
    script = script_of("interrupted(model)", *RECOVERIES[case], kind=kind)
    expected = comparison.with_torch(script)
    for spec, switches in ((EXACT, (1,)), (EXACT, (2,)), (EXACT, (3,)), (EXACT, (1, 3)), (COMPRESSED, (1,))):
        found = comparison.compare(replace(script, spec=spec, switches=switches), expected)[0]
        assert found.exchanges or case == "not_reset"


def test_a_model_that_is_discarded_after_an_exception_makes_no_exchange(comparison: Comparison) -> None:
    """A search for the batch size makes a new model. The garbage collector may free the old one on only some ranks."""
    kept = "old = model if dist.get_rank() < dist.get_world_size() // 2 else None"
    new = f"model = sharded(Net(), mesh); {NEW_OPTIMIZER}; import gc; gc.collect()"
    comparison.compare(replace(script_of("interrupted(model)", kept, new), switches=(1,)))


def test_a_reset_does_not_run_the_collectives_of_the_autotuner(comparison: Comparison) -> None:
    """A single rank may reset FSDP, and then raise its exception again. The other ranks would never join it."""
    spy = "with patch('relaxc.autotune.tuner.Autotuner.after_exchange', side_effect=AssertionError)"
    script = script_of("from unittest.mock import patch", f"{spy}: interrupted(model); model.reset_iter_state()")
    for switches in ((1,), (4,)):
        comparison.compare(replace(script, switches=switches))


def test_a_model_with_replaced_parameters_gets_a_plan(comparison: Comparison) -> None:
    script = script_of(setup=("replace_parameters(model)",))
    assert [comparison.compare(replace(script, switches=each))[0].exchanges for each in (None, (1,))] == [4, 3]


def test_fsdp_averages_replaced_parameters_until_the_next_forward_pass(comparison: Comparison) -> None:
    """The script calls the layers itself, so the autotuner sees no forward pass of the model."""
    layers = "model.head(model.hidden(model.embed(batch()))).square().mean().backward()"
    script = script_of(f"reload(model, assign=True); {NEW_OPTIMIZER}", layers, STEP)
    comparison.compare(replace(script, switches=(1,)))


def test_experts_that_are_split_within_a_replica_train_as_with_hsdp(comparison: Comparison) -> None:
    """Each rank of a replica has its own expert, which FSDP only replicates. The other layers are sharded."""
    start = (
        "mesh, net = mesh_of(2, 2), Net()",
        "experts = dist.init_device_mesh(device, (2, 1, 2), mesh_dim_names=('replicate', 'shard', 'expert'))",
        "weight = DTensor.from_local(net.hidden.weight.detach()[None], experts['expert'], [Shard(0)])",
        "net.hidden = nn.Module(); net.hidden.weight = nn.Parameter(weight)",
        "net.hidden.forward = lambda x: x @ net.hidden.weight.to_local()[0]",
        "fsdp.fully_shard(net.hidden, mesh=experts['replicate', 'shard'])",
        "model = fsdp.fully_shard(net, mesh=mesh)",
        NEW_OPTIMIZER,
    )
    script = Script("hsdp", (2, 2), (*start, *3 * TRAIN))
    assert [comparison.compare(replace(script, switches=each))[0].exchanges for each in (None, (1,))] == [3, 2]


REFUSED = {
    "assigned": ("RX0413", "reload(model, assign=True); optimizer.param_groups[0]['params'] = list(model.parameters())"),
    "hook": ("RX0499", "model.head.bias.register_post_accumulate_grad_hook(lambda weight: clamp(weight.grad))"),
}  # fmt: skip


@pytest.mark.parametrize("case", REFUSED)
def test_a_named_spec_refuses_what_automatic_mode_leaves_to_torch(comparison: Comparison, case: str) -> None:
    code, line = REFUSED[case]
    comparison.compare(replace(script := script_of(line), switches=(1,)))
    with pytest.raises(Refusal, match=code):
        comparison.compare(script)


def test_grad_dtype_stays_with_torch(comparison: Comparison) -> None:
    script = script_of(setup=("net.head.weight.grad_dtype = torch.float64",))
    (line,) = comparison.compare(replace(script, switches=(1,)))[0].log
    assert line.startswith("the run stays with torch's FSDP2, since the script has set grad_dtype")
    with pytest.raises(Refusal, match="RX0499"):
        comparison.compare(script)


OFFLOAD = (
    "from torch.multiprocessing.reductions import StorageWeakRef; import gc",
    "old = [StorageWeakRef(weight.to_local().untyped_storage()) for weight in model.parameters()]",
    "model.double(); gc.collect()",
    "assert all(storage.expired() for storage in old)",
    "model.float()",
)


SPECS = (
    *(spec for family, spec in gpu.FAMILIES.items() if family != "asynchronous"),  # A sharded model refuses this family.
    "four_bits", "two_bits", "low_rank", "late_updates", "late_signs", "compress=8bit, topology=ring, delay=2",
)  # fmt: skip
with_each_spec = pytest.mark.parametrize("spec", some_of(SPECS, "late_updates"))


def assert_same_bits(comparison: Comparison, spec: str, *scripts: Script) -> None:
    first, *others = ([each.weights.tolist() for each in comparison.compare(replace(s, spec=spec))] for s in scripts)
    assert all(other == first for other in others)


@with_each_spec
def test_a_conversion_frees_the_old_shards_and_changes_no_bit(comparison: Comparison, spec: str) -> None:
    converted = script_of(*OFFLOAD, "backward(model)", "model.double().float()", STEP, *8 * TRAIN)
    assert_same_bits(comparison, spec, converted, script_of(*9 * TRAIN))


@with_each_spec
def test_new_parameters_train_as_the_old_ones_would(comparison: Comparison, spec: str) -> None:
    load = "resharded(model).load_state_dict(sharded(Net(), mesh).state_dict(), assign={})".format
    assigned = script_of(load(True), NEW_OPTIMIZER, *4 * TRAIN, setup=("replace_parameters(model)",))
    assert_same_bits(comparison, spec, assigned, script_of(load(False), NEW_OPTIMIZER, *4 * TRAIN))


@with_each_spec
def test_manual_finalization_changes_no_bit(comparison: Comparison, spec: str) -> None:
    sync = "model.set_requires_gradient_sync({})".format
    accumulated = (sync(False), "backward(model)", sync(True), "backward(model)")
    manual, automatic = (MANUAL, *4 * (*accumulated, "model.finalize_backward()", STEP)), 4 * (*accumulated, STEP)
    assert_same_bits(comparison, spec, script_of(*manual, MANUAL.replace("True", "False")), script_of(*automatic))


def test_a_write_between_two_passes_is_refused_after_a_conversion_too(comparison: Comparison) -> None:
    write = "with torch.no_grad(): model.head.weight.to_local().mul_(0.5)"
    with pytest.raises(Refusal, match="RX0620"):
        comparison.compare(replace(script_of("model.double().float()", "backward(model)", write), spec="late_updates"))


def test_a_conversion_frees_the_old_shards_in_automatic_mode(comparison: Comparison) -> None:
    assert comparison.compare(replace(script_of(*OFFLOAD), spec="two_bits", switches=(1,)))[0].exchanges == 3


FINALIZED = {
    "each_step": 3 * ("backward(model)", "model.finalize_backward()", STEP),
    "exception": ("backward(model)", "model.reset_iter_state()", "backward(model)", "model.finalize_backward()", STEP),
    "penalties": (*2 * ["(loss(model) + penalty(model)).backward()"], "model.finalize_backward()", STEP),
    "converted": ("backward(model)", "model.double().float()", "model.finalize_backward()", STEP),
    "zeroed": ("backward(model)", "optimizer.zero_grad(False)", "backward(model)", "model.finalize_backward()", STEP),
    "frozen": ("backward(model)", "model.head.requires_grad_(False)", "model.finalize_backward()", STEP),
    "omitted": ("backward(model)", STEP, "model.finalize_backward()"),
}


@pytest.mark.parametrize(("case", "switches"), pairs(FINALIZED, [((2,),), ((3, 4),), (None,)], each=3))
def test_manual_finalization(comparison: Comparison, case: str, switches: tuple[int, ...] | None) -> None:
    """After an exception between a pass and `finalize_backward()`, a script calls `reset_iter_state()` and goes on."""
    script = script_of(MANUAL, *FINALIZED[case], MANUAL.replace("True", "False"))
    found = comparison.compare(replace(script, switches=switches))[0]
    assert case != "each_step" or switches or found.exchanges == 7, "a step has one exchange"


def test_a_hook_between_two_passes_of_manual_finalization_loses_no_mean(comparison: Comparison) -> None:
    passes = (
        "backward(model)",
        "model.head.set_all_reduce_hook(clamp)",
        "backward(model)",
        "model.finalize_backward()",
    )
    comparison.compare(replace(script_of(MANUAL, *passes, STEP, MANUAL.replace("True", "False")), switches=(1,)))


def test_the_log_advises_no_spec_that_would_refuse_a_hook(comparison: Comparison) -> None:
    hook = "model.register_comm_hook(model.process_group, clamping_hook)"
    lines = first_lines("ddp", (4,), ["process_group=dist.new_subgroups(2)[0]"], [hook])
    (line,) = comparison.compare(Script("ddp", (4,), (*lines, *TRAIN), switches=(1,)))[0].log
    assert "clamping_hook" in line and "--spec" not in line


@pytest.mark.parametrize("seed", range(short_or_full(10, 40)))
def test_a_random_script(comparison: Comparison, seed: int) -> None:
    verdict = verdict_of(comparison.check, script := random_script(seed))
    assert not verdict.is_fault, f"{verdict.kind}\n{verdict.details}\n{script}"


@pytest.mark.slow
def test_a_fault_is_printed_as_a_short_script_with_its_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail_for_a_load(_comparison: Comparison, script: Script) -> None:
        if "reload(model)" in script.lines:
            raise Fault("a load", "")

    monkeypatch.setattr(Comparison, "check", fail_for_a_load)
    monkeypatch.chdir(fuzz.ROOT)
    arguments = "--stage scripts --seed 0 --count 20 --max-faults 1"
    for _ in range(2):
        monkeypatch.setattr(sys, "argv", ["fuzz.py", *arguments.split(), "--output", str(tmp_path)])
        assert fuzz.run(fuzz.parse_arguments()) == 1
        ((text, arguments),) = re.findall(
            r'(# {.*)repeat it with: make \S+ ARGS="(.*)"', capsys.readouterr().out, re.DOTALL
        )
        assert Script.parse(text).lines == ("reload(model)", *TRAIN)
