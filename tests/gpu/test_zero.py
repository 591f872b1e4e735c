"""DeepSpeed's ZeRO on GPUs under `relaxc run --shards host`, with NCCL within and between two pretended hosts."""

import gpu
import pytest
from zero_runs import assert_same_training, run

CASES = ("train_1", "train_2_bf16", "train_3", "train_2_offload", "train_3_offload")
OPTIONS = "--spec four_bits --shards host"


@pytest.mark.parametrize("case", CASES)
def test_each_stage_trains_with_4_bits_nearly_as_one_process_does(case: str) -> None:
    gpu.needs_devices(4)
    found = run(OPTIONS, "alone_0", *CASES, "export_3")
    transport = "Gloo" if "offload" in case else "NCCL"
    assert f"attached four_bits on 2 workers over {transport}" in found[case]["log"], found[case]["log"]
    assert_same_training(found[case], found["alone_0"], tolerance=0.05)


def test_a_save_of_stage_3_sends_no_weights_between_the_hosts() -> None:
    gpu.needs_devices(4)
    found = run(OPTIONS, "alone_0", *CASES, "export_3")["export_3"]
    assert found["between_hosts"] < 200 < found["within_host"]
