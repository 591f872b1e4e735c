"""The runs that are recorded."""

import math
from typing import NamedTuple

from benchmarks.gpu.recording import HOSTS
from benchmarks.support.identity import AUTOMATIC
from relaxc.plan.equilibration import PERIOD

RING = "compress=8bit, topology=ring, delay=2"
LONG_LATENCY = 0.025
MIN_STEPS = 4
DEFAULT_PLANS = ("four_bits", "three_bits", "two_bits")


class Method(NamedTuple):
    """A way to train. `wrapper` is a key of WRAPPERS in record/wrappers.py."""

    label: str
    wrapper: str
    spec: str = ""
    period: int = 1
    """The common period of all exchanges, including the rare ones of Adam's second moments."""
    is_automatic: bool = False
    """Whether the autotuner picks `spec`. Without a spec, it finds that the link is fast."""
    transport: str = "auto"

    @property
    def specs(self) -> list[str]:
        """The specs on which a recording depends."""
        if self.is_automatic:
            return [AUTOMATIC]
        return [self.spec] if self.spec else []

    @property
    def measured_steps(self) -> int:
        """The number of steps that count: whole periods, and at least MIN_STEPS."""
        return PERIOD if self.measures_norms else self.period * math.ceil(MIN_STEPS / self.period)

    @property
    def measures_norms(self) -> bool:
        """Whether one step in PERIOD measures the norms of all matrices."""
        return self.spec in DEFAULT_PLANS

    @property
    def is_sharded(self) -> bool:
        return self.wrapper in ("fsdp", "hsdp", "shards")


METHODS = {
    "alone": Method("no exchange", "alone"),
    "ddp": Method("DDP", "ddp"),
    "fp16_hook": Method("DDP's fp16 hook", "fp16_hook"),
    "powersgd_hook": Method("DDP's PowerSGD hook", "powersgd_hook"),
    "before_switch": Method("automatic mode before a switch", "relaxc", is_automatic=True),
    "automatic": Method("automatic mode with `two_bits`", "relaxc", "two_bits", is_automatic=True),
    **{spec: Method(f"`{spec}`", "relaxc", spec) for spec in (*DEFAULT_PLANS, "low_rank")},
    "late_updates": Method("`late_updates`", "relaxc", "late_updates", period=64),
    "late_updates_nccl": Method("`late_updates` over NCCL", "relaxc", "late_updates", period=64, transport="nccl"),
    "late_signs": Method("`late_signs`", "relaxc", "late_signs", period=128),
    "ring": Method("the ring", "relaxc", RING, period=3),
    "fsdp_alone": Method("FSDP2 within each host, no exchange", "fsdp"),
    "hsdp": Method("HSDP", "hsdp"),
    "hsdp_two_bits": Method("HSDP, `two_bits`", "hsdp", "two_bits"),
    "hsdp_late_updates": Method("HSDP, `late_updates`", "hsdp", "late_updates", period=64),
    "shards_automatic": Method("`--shards host`, automatic mode", "shards", "two_bits", is_automatic=True),
    "shards_late_updates": Method("`--shards host`, `late_updates`", "shards", "late_updates", period=64),
}


class Case(NamedTuple):
    """A run with `gpus` GPUs in each host. With `has_long_link`, relaxc measures a latency of LONG_LATENCY."""

    model: str
    gpus: int
    method: str
    has_long_link: bool = False
    hosts: int = HOSTS

    @property
    def name(self) -> str:
        return f"{self.model}.{self.hosts}x{self.gpus}.{self.method}" + (".long_link" if self.has_long_link else "")


def cases(model: str, gpus: int, *methods: str) -> list[Case]:
    return [Case(model, gpus, method) for method in methods]


BASELINES = ("alone", "ddp", "fp16_hook", "powersgd_hook")
PLANS = ("two_bits", "low_rank", "late_updates", "ring")
OTHER_RANKED_PLANS = ("four_bits", "three_bits", "late_signs")
HSDP = ("fsdp_alone", "hsdp", "hsdp_two_bits", "hsdp_late_updates")
CASES = [
    *cases("gpt2", 1, *BASELINES, *PLANS, *OTHER_RANKED_PLANS, "before_switch"),
    *cases("gpt2", 2, *PLANS, *OTHER_RANKED_PLANS, "automatic"),
    *cases("gpt2", 4, "two_bits", "late_updates"),
    *cases("gpt2", 8, "two_bits"),
    *(Case("gpt2", 8, method, hosts=1) for method in (*PLANS, *OTHER_RANKED_PLANS)),
    *cases("resnet50", 1, *BASELINES, *PLANS),
    *cases("llama1b", 1, *BASELINES, "low_rank"),
    *cases("llama1b", 2, *PLANS, *OTHER_RANKED_PLANS, "late_updates_nccl"),
    Case("llama1b", 2, "two_bits", has_long_link=True),
    *cases("llama1b", 2, *HSDP, "shards_automatic", "shards_late_updates"),
    *cases("llama1b", 4, "hsdp_two_bits"),
    *cases("llama8b", 1, *BASELINES),
    *cases("llama8b", 2, "two_bits", *HSDP),
]
