"""Measures on six networks whether the choices of relaxc reach a loss as soon as the best plan does.

On each network, the pick of `relaxc tune` is compared with its nearest rivals, by the measured iteration divided by the
efficiency. `compress = auto` is compared with each fixed codec. relaxc knows only the rate and the delay of the link.
"""

import sys

import torch
from on_hosts import Figure, main
from torch import nn
from transformers import GPT2Config, GPT2LMHeadModel

import relaxc
from relaxc.cli.predict import profile_of
from relaxc.cli.tune_measure import measure_plans, run_on_hosts
from relaxc.compiler.check.rewrite import CODECS
from relaxc.hosts.hosts import Link
from relaxc.planner.cost.network_text import parse_network
from relaxc.planner.profile.sample import parse_sample
from relaxc.planner.search.candidates import Target
from relaxc.planner.search.suggestions import suggestions

HOSTS = 2
NETWORKS = ("20Mbps, 25ms", "100Mbps, 1ms", "200Mbps, 0.1ms", "200Mbps, 25ms", "1Gbps, 0.1ms", "1Gbps, 25ms")
MODEL, SAMPLE = "choices:model", "i64[4,128]<256"


def model() -> nn.Module:
    """The model of docs/how-to/choose-a-spec.md."""
    sizes = {"vocab_size": 256, "n_positions": 128, "n_embd": 128, "n_layer": 4, "n_head": 4}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


def recommended_plan(network: str) -> Figure:
    target = Target(profile_of(MODEL, SAMPLE), parse_network(network), HOSTS)
    rows = measure_plans(suggestions(target), target, Link.parse(network), (MODEL, SAMPLE))
    for row in rows:
        print(f"{network}: {row.name}: {row.measured.iteration:.3f} s, predicted {row.predicted:.3f} s", flush=True)
    best = min(row.measured.seconds for row in rows if row.measured.efficiency is not None)
    chosen = next((row for row in rows if row.picked), None)
    if chosen is None:
        raise SystemExit(f"{network}: the pick is asynchronous, so only `make bench-quality` can judge it")
    return Figure(f"{network}: {chosen.name} / fastest plan", 1.1, chosen.measured.seconds / best, at_most=True)


def automatic_codec(network: str) -> Figure:
    auto, *fixed = (f"relax gradients {{ compress = {codec} }}" for codec in ("auto", *CODECS))
    plan = relaxc.compile(auto, model=model(), sample=parse_sample(SAMPLE), network=network, workers=HOSTS)
    runs = [(each, 1) for each in (str(plan.folder), *fixed)]
    of_auto, *of_fixed = run_on_hosts(Link.parse(network), runs, HOSTS, (MODEL, SAMPLE))
    times = ", ".join(f"{codec} {seconds:.3f} s" for codec, seconds in zip(CODECS, of_fixed, strict=True))
    print(f"{network}: auto {of_auto:.3f} s, {times}", flush=True)
    return Figure(f"{network}: compress = auto / fastest codec", 1.05, of_auto / min(of_fixed), at_most=True)


def figures() -> list[Figure]:
    torch.set_num_threads(1)  # as on the hosts
    return [measure(network) for measure in (recommended_plan, automatic_codec) for network in NETWORKS]


if __name__ == "__main__":
    sys.exit(main(__doc__, lambda: None, figures))
