"""Scenarios with the script of the guide to spot machines: spot.py FOLDER SCENARIO SHARDS [ARGUMENT ...]"""

import importlib
import os
import runpy
import shutil
import sys
from pathlib import Path
from signal import SIGKILL, SIGTERM

import torch

from benchmarks.fault_tolerance.chaos.cluster import PORT
from benchmarks.fault_tolerance.chaos.worker import enter_host
from benchmarks.fault_tolerance.spot.cluster import SCRIPT, spot_cluster
from benchmarks.support.traffic import traffic_of

TRAINER = "trainer = Trainer(model, arguments, train_dataset=data)"
LOGS = 'logging_steps=3, include_num_input_tokens_seen="all"'
UNEVEN = """
for index, row in enumerate(data):
    row["labels"] = row["labels"].masked_fill(torch.arange(16) > 1 + index % 14, -100)
"""
LORA = """
import peft
model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
"""
SFT = """
import datasets, tokenizers, transformers, trl
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(token): token for token in range(64)}, "0"))
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0")
data = datasets.Dataset.from_list([{"input_ids": row["labels"][row["labels"] >= 0].tolist()} for row in data])
Trainer = lambda *arguments, **data: trl.SFTTrainer(*arguments, train_dataset=data["train_dataset"], processing_class=tokenizer)
"""
SLOW_DATA = """
import pathlib, signal
class Slow(list):
    loaded = 0
    def __getitem__(self, index):
        self.loaded += 1
        if self.loaded == 6 * 8 and os.environ.get("RANK", "0") == "0":
            pathlib.Path(folder + ".blocked").touch()
            signal.pause()
        return super().__getitem__(index)
data = Slow(data)
"""
STOPS = """
import transformers
class Stop(transformers.TrainerCallback):
    def on_step_end(self, arguments, state, control, **_):
        control.should_training_stop |= state.global_step == 6
transformers.trainer.DEFAULT_CALLBACKS.append(Stop)
"""


def script(arguments="", code="", elastic="min_workers=2"):
    """Return the guide's script with 12 steps, and with more training arguments and code."""
    text = SCRIPT.replace("max_steps=30", f"max_steps=12, {arguments}".rstrip(", ")).replace("min_workers=2", elastic)
    return text.replace(TRAINER, UNEVEN + code + TRAINER.replace("=data", "=data, eval_dataset=data[:32]"))


def ends_as_plain_trainer(cluster, tolerance=1e-3):
    distance = cluster.distance(cluster.finish(), cluster.train_plainly())
    print("distance", distance)
    assert distance < tolerance


def logs_as_plain_trainer(cluster, names, tolerance):
    plain = {(row["step"], name): row[name] for row in cluster.values("logged", host=2) for name in row}
    rows = [row for host in (0, 1) for row in cluster.values("logged", host=host)]
    errors = {n: max(abs(row[n] / plain[row["step"], n] - 1) for row in rows if n in row) for n in names}
    print("errors of the logged values", errors)
    assert max(errors.values()) < tolerance


def replace_host(cluster):
    """Kill host 1 within step 6, which is logged. The other host saves step 5, and a host with an empty disk joins."""
    cluster.train_to(5)
    cluster.pause(1, "forward")
    cluster.end([1], SIGKILL)
    cluster.allow(8)
    cluster.until(lambda: cluster.saved_step(0) >= 5)
    cluster.replace_disk(1)
    cluster.start(1)


def kill_and_join(folder, shards, variant="plain"):
    more = {"bf16": "bf16=True", "sgd": 'optim="sgd"', "trl": "bf16=False"}.get(variant, 'eval_strategy="steps"')
    text = script(f"{LOGS}, {more}", {"lora": LORA, "trl": SFT}.get(variant, ""))
    if variant == "trl":
        importlib.import_module("trl.trainer.sft_trainer")  # once, before the forks
        text = "import trl\n" + text.replace("= TrainingArguments(", "= trl.SFTConfig(")
    with spot_cluster(folder, 2, shards, script=text) as cluster:
        replace_host(cluster)
        ends_as_plain_trainer(cluster, 0.05 if variant == "bf16" else 1e-3)
        names = ["loss", "train_loss", "grad_norm", "num_input_tokens_seen", *["num_tokens"] * (variant == "trl")]
        logs_as_plain_trainer(cluster, names, 0.01)
        assert "the buckets follow the FX graph" in cluster.log(0) + cluster.log(1)


def family(folder, shards, spec):
    """A host is replaced, and then all hosts are preempted."""
    with spot_cluster(folder, 2, shards, spec, script(LOGS)) as cluster:
        replace_host(cluster)
        cluster.train_to(9)
        preempt_and_restart(cluster)
        ends_as_plain_trainer(cluster, 1)
        logs_as_plain_trainer(cluster, ["loss"], 0.05)
        logs_as_plain_trainer(cluster, ["num_input_tokens_seen"], 1e-9)
        # The hosts get their ranks in the order of their arrival, and choco can't resume from another rank's state.
        must_restart = "choco" in spec and "the checkpoint of rank 0" in cluster.log(1)
        assert ("starts anew" in cluster.log(0) + cluster.log(1)) == must_restart


def refused_spec(folder, shards, spec):
    with spot_cluster(folder, 1, shards, spec, script()) as cluster:
        cluster.until(lambda: cluster.has_ended(0))
        assert "RX0427" in cluster.log(0)


def preempt_and_restart(cluster):
    cluster.end([0, 1], SIGTERM)
    assert all(cluster.saved_step(host) == max(cluster.values("step", host=host)) for host in (0, 1))
    for host in (0, 1):
        cluster.start(host)


def terminate_with_loaders(pids):
    """Send SIGTERM to the processes and their data loaders, as systemd and torchrun do."""
    for pid in pids:
        for each in [pid, *Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]:
            os.kill(int(each), SIGTERM)


def preemption(folder, shards, moment):
    arguments = 'enable_jit_checkpoint=True, eval_strategy="steps", eval_steps=6, dataloader_num_workers=1'
    with spot_cluster(folder, 2, shards, script=script(arguments)) as cluster:
        cluster.train_to(5)
        cluster.pause(0, moment)
        if moment == "update":
            terminate_with_loaders(cluster.pids(0))
        preempt_and_restart(cluster)
        assert moment != "evaluation" or not cluster.values("logged", host=0)
        ends_as_plain_trainer(cluster)


def lost_store_and_host(folder, shards):
    """The survivor saves, and is lost too. Then a host with an empty disk starts first."""
    with spot_cluster(folder, 2, shards, script=script()) as cluster:
        cluster.train_to(6)
        cluster.kill_store()
        cluster.end([1], SIGKILL)
        cluster.allow(7)
        cluster.until(lambda: cluster.saved_step(0) == 6)
        cluster.end([0], SIGKILL)
        cluster.start_store()
        cluster.replace_disk(1)
        for host in (1, 0):
            cluster.start(host)
        ends_as_plain_trainer(cluster)
        assert sorted(cluster.values("step", host=0)) == sorted([*range(1, 13)] * shards)


def foreign_checkpoint(folder, shards):
    with spot_cluster(folder / "earlier", 2, shards, script=script().replace("seed(0)", "seed(1)")) as earlier:
        earlier.train_to(8)
    with spot_cluster(folder, 2, shards, script=script()) as cluster:
        cluster.train_to(3)
        cluster.end([1], SIGKILL)
        cluster.replace_disk(1, earlier.disk(0))
        cluster.start(1)
        cluster.until(lambda: cluster.has_ended(1))
        assert "has step 8 of another run, and the run in the store is at step 3" in cluster.log(1)
        cluster.replace_disk(1)
        cluster.start(1)
        ends_as_plain_trainer(cluster)


def preemption_while_loading(folder, shards):
    """The first shard waits for the data of step 6, which the other shards have loaded."""
    text = script("dataloader_num_workers=1, dataloader_prefetch_factor=1", SLOW_DATA, "min_workers=1")
    with spot_cluster(folder, 1, shards, script=text) as cluster:
        cluster.allow(12)
        cluster.until((folder / "disk0.blocked").exists)
        terminate_with_loaders(cluster.pids(0))
        cluster.until(lambda: cluster.has_ended(0))
        assert cluster.saved_step(0) == 5


def is_refused(cluster, host, step):
    cluster.start(host)
    cluster.until(lambda: cluster.has_ended(host) or cluster.step(host))
    return f"has step {step} of another run" in cluster.log(host)


def finished_checkpoint(folder, shards):
    """The checkpoint of an earlier run leaves no epoch to train."""
    text = script(code="data = data[:48]\n", elastic="min_workers=1")
    with spot_cluster(folder, 2, shards, script=text) as cluster:
        cluster.end([0], SIGKILL)
        cluster.finish()
        cluster.kill_store()
        cluster.start_store()
        cluster.allow(3)
        cluster.start(0)
        cluster.train_to(3)
        assert is_refused(cluster, 1, 12)
        cluster.finish()


def plain_checkpoint(folder, shards):
    """All hosts are preempted, and the first one that returns has step 8 of plain Trainer."""
    with spot_cluster(folder, 2, shards, script=script(elastic="min_workers=1")) as cluster:
        cluster.end([1], SIGKILL)
        cluster.train_to(3)
        cluster.end([0], SIGTERM)
        plain = cluster.train_plainly()
        cluster.replace_disk(1, cluster.disk(cluster.store_host))
        shutil.rmtree(cluster.disk(1) / "checkpoint-12")
        assert is_refused(cluster, 1, 8)
        cluster.start(0)
        assert cluster.distance(cluster.finish(), plain) < 1e-3


def resuming_store(cluster):
    enter_host(cluster.hosts.namespaces[cluster.store_host], cluster.folder / "store.log")
    sys.argv = ["relaxc", "store", "--bind", "0.0.0.0", "--port", str(PORT), "--resume"]
    runpy.run_module("relaxc", run_name="__main__")


def empty_disk_first(folder, shards):
    """All is lost, and a host with an empty disk begins a new run. The user follows the remedy of RX0654."""
    with spot_cluster(folder, 2, shards, script=script("save_total_limit=1", elastic="min_workers=1")) as cluster:
        cluster.end([1], SIGKILL)
        cluster.train_to(8)
        cluster.end([0], SIGKILL)
        cluster.kill_store()
        cluster.start_store()
        cluster.start(1)
        cluster.train_to(4)
        assert is_refused(cluster, 0, 8) and "restart the store with --resume" in cluster.log(0)
        cluster.end([1], SIGTERM)
        cluster.replace_disk(1)
        cluster.kill_store()
        cluster.store = cluster.spawn(resuming_store, cluster)
        cluster.start(1)
        cluster.until(lambda: "a worker with a checkpoint" in cluster.log(1) or cluster.step(1))
        cluster.start(0)
        cluster.train_to(9)
        ends_as_plain_trainer(cluster)
        assert sorted(cluster.values("step", host=0)) == sorted([*range(1, 13)] * shards)


def state_of_spec(folder, shards, spec):
    """A run that resumes between two rounds ends with the weights of an uninterrupted run."""
    with spot_cluster(
        folder, 1, shards, spec, script(elastic="min_workers=1").replace("save_steps=4", "save_steps=6")
    ) as cluster:
        cluster.finish()
        uninterrupted = torch.load(folder / "0.first"), torch.load(folder / "0.last")
        cluster.kill_store()
        cluster.start_store()
        shutil.rmtree(cluster.disk(0) / "checkpoint-12")
        cluster.start(0)
        assert cluster.distance(cluster.finish(), uninterrupted) < 1e-5


def lost_donor(folder, shards):
    """The donor and its disk are lost during a transfer, so the run continues from the joiner's older checkpoint."""
    with spot_cluster(folder, 2, shards, script=script()) as cluster:
        cluster.train_to(7)
        cluster.end([1], SIGKILL)
        cluster.start(1)
        cluster.pause(1, "start of a transfer")
        cluster.end([0], SIGKILL)
        cluster.replace_disk(0)
        cluster.start(0)
        ends_as_plain_trainer(cluster)


def early_stop(folder, shards):
    """A callback stops the run. A host with an older checkpoint gets RX0651, and the last checkpoint resumes it."""
    with spot_cluster(folder, 2, shards, script=script("enable_jit_checkpoint=True", STOPS)) as cluster:
        cluster.finish()
        shutil.rmtree(cluster.disk(1) / "checkpoint-6")
        cluster.start(1)
        cluster.until(lambda: cluster.has_ended(1))
        assert "RX0651" in cluster.log(1)
        cluster.replace_disk(1, cluster.disk(0))
        cluster.script = script()
        for host in (0, 1):
            cluster.start(host)
        ends_as_plain_trainer(cluster)
        cluster.start(0)
        cluster.finish()
        assert max(cluster.values("step")) == 12


def link_bytes(folder, shards):
    text = script().replace(
        '"hidden_size": 32, "intermediate_size": 64', '"hidden_size": 256, "intermediate_size": 1024'
    )
    with spot_cluster(folder, 2, shards, "four_bits", text.replace("save_steps=4", "save_steps=99")) as cluster:

        def bytes_until(step):
            """Return the bytes per parameter that host 0 sends, without its polls: half of what the store receives."""
            before = {host: traffic_of(cluster.hosts, host) for host in (0, cluster.store_host)}
            cluster.train_to(step)
            own, of_store = (traffic_of(cluster.hosts, host) - earlier for host, earlier in before.items())
            parameters = len(torch.load(folder / "0.first"))
            print(f"bytes per parameter until step {step}, with the polls: {own.sent / parameters:.3f}")
            return (own.sent - of_store.received / 2) / parameters

        cluster.train_to(2)
        step = bytes_until(6) / 4
        cluster.end([1], SIGKILL)
        cluster.start(1)
        join = bytes_until(7) - step
        print(f"bytes per parameter: {step:.3f} in a step, {join:.2f} for a join")
        assert step <= 0.56 and join <= 13


if __name__ == "__main__":
    globals()[sys.argv[2]](Path(sys.argv[1]), int(sys.argv[3]), *sys.argv[4:])
