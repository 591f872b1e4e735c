"""Measures each library's step time and step count on four networks, and publishes the times to a loss.

Run it as root on a quiet machine. It takes over an hour, and continues where it was interrupted. It installs torchft,
hivemind and Horovod into build/peers, or into $PEER_ENVIRONMENTS if that is set. Horovod needs micromamba or conda.
"""

import argparse
import sys

from benchmarks.peers import steps, times
from benchmarks.peers.settings import LOSSES, NETWORKS, RUNS, TIMES
from benchmarks.support.command import finish
from benchmarks.support.results import parse_arguments
from relaxc.tools.hosts.hosts import Unavailable

FILES = {"times": TIMES, "steps": LOSSES}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    parser.add_argument("--only", choices=FILES, help="measure only step times or step counts; times come first")
    parser.add_argument("--network", action="append", choices=NETWORKS, help="measure only on this network")
    known, others = parser.parse_known_args([word for word in sys.argv[1:] if word not in ("-h", "--help")])
    if known.network and "--again" in others:
        parser.error("--again deletes the results of all networks, so it can't be combined with --network")
    only = known.only
    halves = [only] if only else list(FILES)
    arguments = parse_arguments(parser, *(FILES[half] for half in halves))
    networks = [NETWORKS[key] for key in arguments.network or NETWORKS]
    try:
        for run in RUNS if "times" in halves else ():
            for network in networks:
                times.measure(network, run)
    except Unavailable as error:
        sys.exit(f"this machine can't create emulated hosts: {error}")
    for network in networks if "steps" in halves else ():
        steps.measure(network)
    if not only and not arguments.network:
        finish("peers")


if __name__ == "__main__":
    main()
