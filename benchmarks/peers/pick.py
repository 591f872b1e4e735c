"""Asks `relaxc tune` for a plan, with the measured time of a step on these hosts."""

from benchmarks.peers.launch import launch
from benchmarks.peers.settings import ALONE, PEERS, RESULTS, TASK, WORKERS, Setting
from benchmarks.quality.tasks import profile_of
from benchmarks.quality.training import DDP as ALLREDUCE
from benchmarks.support.profiles import scaled_to
from relaxc.planner.ladder import Target, choose
from relaxc.planner.measurements import source_of
from relaxc.planner.network_text import parse_network

FAST_LINK, WARM_UP, TIMED_STEPS = "1Gbps, 200us", 20, 200


def pick_and_runner_up(network: str) -> list[Setting]:
    """Return the plan that `relaxc tune` picks for a network, and the other plan that it ranks highest."""
    machine = RESULTS.measure(measure_machine, kind="machine")
    choice = choose(Target(scaled_to(profile_of(TASK), machine["step"]), parse_network(network), WORKERS, cores=1))
    others = [rung for rung in choice.rungs if rung is not choice.best and rung.spec != ALLREDUCE]
    runner_up = min(others, key=lambda rung: rung.time_to_loss)
    return [Setting(rung.spec, "relaxc", {"spec": source_of(rung.spec).text}) for rung in (choice.best, runner_up)]


def measure_machine() -> dict[str, object]:
    """Measure the seconds of a step without an exchange."""
    clock = launch(PEERS[ALONE][0], "", WARM_UP + TIMED_STEPS, target=0)["clock"]
    step = (clock[-1] - clock[WARM_UP - 1]) / TIMED_STEPS
    return {"step": round(step, 4)}
