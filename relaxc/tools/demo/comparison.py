"""Runs train.py with DDP, with autotuning, with a compiled spec and on one host alone, and compares the runs."""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import NamedTuple

from relaxc.autotune.builds import build_default_plans
from relaxc.base.supervisor import supervised
from relaxc.base.units import format_seconds
from relaxc.tools.demo.other_load import record_free_cores
from relaxc.tools.demo.pacing import pacing_variables
from relaxc.tools.hosts.hosts import Link, emulation_error, loopback_hosts

SCRIPT = Path(__file__).with_name("train.py")
STEP = re.compile(r"step +(\d+) +(\S+) s(?: +held-out loss (\S+))?")
HOSTS = 2
SPEC = "compress=8bit, topology=ring, delay=2"
"""The spec that the demo compiles."""
PROGRAMS = {
    "python": [sys.executable],
    "relaxc": [sys.executable, "-m", "relaxc"],
    "torchrun": [sys.executable, "-m", "torch.distributed.run"],
}
"""The command that runs for each printed program name. `make demo` activates no environment, so PATH may lack them."""
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}
"""Each worker gets one thread, and c10d doesn't warn that it can't look up the name of an emulated host."""
BUILD = [sys.executable, "-c", "from relaxc.autotune.builds import build_default_plans; build_default_plans()"]
NICENESS = 10
STEPS_TO_AVERAGE = 40
MIN_FREE_FRACTION = 0.75
"""The demo reports speed-ups only if at least this many cores per emulated host are free."""


class Evaluation(NamedTuple):
    """A line that train.py prints. `seconds` counts from DDP's constructor, so it includes autotuning."""

    step: int
    seconds: float
    loss: float


class ScriptOutput(NamedTuple):
    """The output of train.py. `ends` has the seconds from DDP's constructor to the end of each step."""

    ends: list[float]
    evaluations: list[Evaluation]


class Runs(NamedTuple):
    """The outputs of the demo's runs, in the order of the table's columns."""

    ddp: ScriptOutput
    autotuned: ScriptOutput
    compiled: ScriptOutput
    alone: ScriptOutput


class Launch(NamedTuple):
    """How the demo starts the script on two workers with a slow link."""

    prefix: list[str]
    """The command prefix that creates the hosts, or an empty list."""
    launcher: list[str]
    """The command that starts the script: python or torchrun."""
    variables: dict[str, str]


def compare(network: str, steps: int | None) -> None:
    """Run the script four times, and print the comparison. Raises CalledProcessError if a run fails."""
    with TemporaryDirectory(prefix="relaxc-demo-") as folder:
        _compare(network, steps, Path(folder))


def _choose_launch(network: str, link: Link) -> Launch:
    """Use emulated hosts if this machine allows them, and otherwise TCP pacing. Print the choice."""
    if error := emulation_error():
        variables = pacing_variables(link.megabits)
        print(f"\nThis machine can't emulate hosts ({error.reason}).")
        print(f"So the demo starts {HOSTS} processes, and limits each TCP connection to {Link(link.megabits)}.")
        if link.delay or link.loss:
            print("It can't add the delay or the packet loss of --network.")
        return Launch([], _torchrun(HOSTS), variables)
    print(f"The {HOSTS} emulated hosts have one thread each, and a link of {network}.")
    return Launch(["relaxc", "hosts", "--network", network, "--"], ["python"], {})


def _torchrun(processes: int) -> list[str]:
    """Return torchrun's command. A port avoids the c10d rendezvous (see SECURITY.md)."""
    with loopback_hosts(1) as here:
        return ["torchrun", "--master-port", str(here.free_port()), "--nproc-per-node", str(processes)]


def _compare(network: str, steps: int | None, folder: Path) -> None:
    link = Link.parse(network)
    script = [str(SCRIPT), *(["--steps", str(steps)] if steps else [])]
    report, plan = folder / "report.json", str(folder / "plan")
    print(f"The demo runs this script four times. It trains with DDP, and never mentions relaxc:\n{SCRIPT}")
    print("relaxc compiles its runtime and kernels before the second run. The times don't include the compilation.")
    prefix, launcher, variables = _choose_launch(network, link)
    training = [*launcher, *script]
    cores: list[float] = []
    with record_free_cores(cores):
        ddp = _run_while_building([*prefix, *training], variables)
    with record_free_cores(cores):
        autotuned = _run([*prefix, "relaxc", "run", "--report", str(report), "--", *training], variables)
    print("\nThe third run is decentralized SGD on a ring. The demo compiles it from a spec of one line.")
    _run(["relaxc", "compile", SPEC, "-o", plan])
    with record_free_cores(cores):
        compiled = _run([*prefix, "relaxc", "run", "--spec", plan, "--", *training], variables)
    print("\nThe last run is one host alone, with the same global batch.")
    with record_free_cores(cores):
        alone = _run([*_torchrun(1), *script])
    plans = json.loads(report.read_bytes())["plans"]
    steps_before_switch = plans[1]["first_step"] if len(plans) > 1 else 0
    is_busy = min(cores) < MIN_FREE_FRACTION * min(HOSTS, len(os.sched_getaffinity(0)))
    runs = Runs(ddp, autotuned, compiled, alone)
    print("", *summary(runs, steps_before_switch, is_busy), sep="\n")


def _run_while_building(command: list[str], variables: Mapping[str, str]) -> ScriptOutput:
    """Run a training that mostly waits for the link, and build the autotuner's plans meanwhile."""
    with loopback_hosts(1) as background:
        build = background.spawn(0, supervised(BUILD), stderr=subprocess.DEVNULL)
        with _low_priority(build.pid):
            output = _run(command, variables)
        if build.poll() != 0:
            build_default_plans()  # waits for the build and shows its progress, or raises its error
            build.wait()  # Only a finished child's processor time counts as the demo's own.
    return output


@contextmanager
def _low_priority(process: int) -> Iterator[None]:
    """Lower the priority of `process`. It must lead its own session, since Linux may divide CPU time by session."""

    def set_niceness(value: int) -> None:
        with suppress(OSError):  # The kernel may lack this file.
            Path(f"/proc/{process}/autogroup").write_text(str(value))
        with suppress(OSError):  # Only root may raise the priority of a process again.
            os.setpriority(os.PRIO_PGRP, process, value)

    set_niceness(NICENESS)
    yield
    set_niceness(0)


def _run(command: list[str], variables: Mapping[str, str] | None = None) -> ScriptOutput:
    """Print a command, run it, and show its output. Steps without an evaluation are left out."""
    print(f"\n$ {shlex.join(command)}", flush=True)
    words = supervised([part for word in command for part in PROGRAMS.get(word, [word])])
    run = ScriptOutput([], [])
    environment = {**os.environ, **ENVIRONMENT, **(variables or {})}
    with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            if found := STEP.match(line):
                run.ends.append(float(found[2]))
                if found[3] is None:
                    continue
                run.evaluations.append(Evaluation(int(found[1]), float(found[2]), float(found[3])))
            print(line, end="", flush=True)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return run


def summary(runs: Runs, steps_before_switch: int, is_busy: bool = False) -> list[str]:
    """Return a table and a conclusion. The runs are compared at the highest final loss, since all have reached it."""
    loss = max(run.evaluations[-1].loss for run in runs)
    seconds = [_seconds_to(loss, run.evaluations) for run in runs]
    rows = {
        "": ["DDP", "relaxc run", "ring spec", "one host alone"],
        **_switch_rows(runs.ddp, runs.autotuned, steps_before_switch),
        "time of a step, at the end": [format_seconds(_last_step_seconds(run)) for run in runs],
        f"time to a held-out loss of {loss:.3f}": [f"{value:.1f} s" for value in seconds],
        "final held-out loss": [f"{run.evaluations[-1].loss:.3f}" for run in runs],
    }
    if is_busy:
        conclusion = "Other programs took much of the CPU, so these times say little. Run the demo on a quiet machine."
    elif not steps_before_switch:
        conclusion = "The second run did not switch from DDP, because the link was too fast or the run was too short."
    else:
        conclusion = "\n".join(_speed_ups(*seconds))
    lines = [f"{title:32}" + "".join(f"{cell:>16}" for cell in cells) for title, cells in rows.items()]
    return [*lines, "", conclusion]


def _speed_ups(ddp: float, autotuned: float, compiled: float, alone: float) -> list[str]:
    """Return the lines of the conclusion, given the seconds of the four runs."""
    verdict = " So the second host did not pay here." if alone <= autotuned else ""
    return [
        f"Under `relaxc run`, the script reached the same loss {ddp / autotuned:.1f} times as fast as with DDP,",
        f"and {alone / autotuned:.1f} times as fast as on one host alone.{verdict}",
        f"With the ring spec, it reached this loss {ddp / compiled:.1f} times as fast as with DDP.",
    ]


def _switch_rows(plain: ScriptOutput, relaxed: ScriptOutput, steps: int) -> dict[str, list[str]]:
    """Return the rows about the first `steps` steps, after which `relaxed` has switched. Step 1 includes the setup."""
    if steps < 2:
        return {}
    times = [[end - start for start, end in pairwise(run.ends[:steps])] for run in (plain, relaxed)]
    return {
        f"mean time of steps 2 to {steps}": [format_seconds(mean(each)) for each in times],
        "slowest of these steps": [format_seconds(max(each)) for each in times],
        f"time to the switch in step {steps + 1}": ["", f"{relaxed.ends[steps]:.1f} s"],
    }


def _last_step_seconds(run: ScriptOutput) -> float:
    """Return the mean time of the last steps. Step 1 includes the setup, so it counts only if it is the only step."""
    times = [end - start for start, end in pairwise(run.ends)] or run.ends
    return mean(times[-STEPS_TO_AVERAGE:])


def _seconds_to(loss: float, run: Sequence[Evaluation]) -> float:
    """Return the time at which a run first reaches `loss`, interpolated between two evaluations."""
    for before, after in pairwise(run):
        if before.loss <= loss:
            return before.seconds
        if after.loss <= loss:
            return before.seconds + (after.seconds - before.seconds) * (before.loss - loss) / (before.loss - after.loss)
    return run[-1].seconds
