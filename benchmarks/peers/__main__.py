"""Times a step of each library twice on four networks, trains for the steps to a loss, and publishes the products.

Run it as root on a quiet machine. It takes about an hour, and continues where it was interrupted. It installs torchft,
hivemind and Horovod into build/peers, or into the folder PEER_ENVIRONMENTS, and needs micromamba or conda for Horovod.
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
    parser.add_argument("--only", choices=FILES, help="measure only this half; the steps need the times")
    parser.add_argument("--network", action="append", choices=NETWORKS, help="measure only on this network")
    only = parser.parse_known_args([word for word in sys.argv[1:] if word not in ("-h", "--help")])[0].only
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
