"""Asks `relaxc tune` for a plan, with the figures that `relaxc probe` would give it on these hosts."""

import os
from dataclasses import replace

from benchmarks.peers.launch import launch
from benchmarks.peers.settings import ALONE, PEERS, RESULTS, TASK, WORKERS, Setting
from benchmarks.quality.tasks import profile_of
from benchmarks.quality.training import DDP as ALLREDUCE
from benchmarks.quality.training import STEPS
from benchmarks.support.profiles import scaled_to
from benchmarks.support.workers import on_workers
from relaxc.planner.cost.network import LinearCost
from relaxc.planner.cost.network_text import parse_network
from relaxc.planner.search.candidates import Target
from relaxc.planner.search.suggestions import suggest
from relaxc.probe.links import cpu_seconds_per_message
from relaxc.probe.network import fit
from relaxc.probe.run import WIRE_SECONDS

FAST_LINK, WARM_UP, TIMED_STEPS = "1Gbps, 200us", 20, 200


def pick_and_runner_up(network: str) -> list[Setting]:
    """Return the plan that `relaxc tune` picks for a network, and the other plan that it ranks highest."""
    machine = RESULTS.measure(measure_machine, kind="machine")
    links = replace(parse_network(network), wire=LinearCost(*machine["message"]))
    ranking = suggest(Target(scaled_to(profile_of(TASK), machine["step"]), links, WORKERS, cores=1, steps=STEPS))
    others = [row for row in ranking.rows if row is not ranking.pick and row.name != ALLREDUCE]
    runner_up = min(others, key=lambda row: row.seconds)
    return [Setting(row.name, "relaxc", {"spec": row.candidate.source.text}) for row in (ranking.pick, runner_up)]


def measure_machine() -> dict[str, object]:
    """Measure the seconds of a step without an exchange, and the processor time of a message."""
    clock = launch(PEERS[ALONE][0], "", WARM_UP + TIMED_STEPS, target=0)["clock"]
    step = (clock[-1] - clock[WARM_UP - 1]) / TIMED_STEPS
    return {"step": round(step, 4), "message": on_workers(seconds_of_a_message, WORKERS, FAST_LINK)}


def seconds_of_a_message() -> list[float]:
    """Return the time for which a message occupies a host: the fixed seconds, and the seconds for each byte."""
    line = fit(cpu_seconds_per_message(WIRE_SECONDS)).line
    hosts_per_core = max(1.0, WORKERS / len(os.sched_getaffinity(0)))
    return [hosts_per_core * line.fixed, hosts_per_core * line.each]
