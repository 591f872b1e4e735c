"""`python -m benchmarks` runs all benchmarks one after the other. The exit status is 1 if a target was missed.

Run it on a quiet machine: other programs can change the measured ratios by a tenth.
"""

import subprocess
import sys
from pathlib import Path

SCRIPTS = (
    "kernels",
    "fused_kernels",
    "unrelaxed",
    "exchange",
    "overlap",
    "spellings",
    "pair_average",
    "four_hosts",
    "long_links",
    "sharded",
    "sparse",
    "slow_worker",
    "uneven",
    "kills",
    "member_changes",
    "transports",
    "commands",
    "large",
    "predicted",
    "auto",
    "choices",
)


def main() -> int:
    folder = Path(__file__).parent
    missed = []
    for name in SCRIPTS:
        print(f"--- {name}", flush=True)
        if subprocess.run([sys.executable, str(folder / f"{name}.py")], cwd=folder, check=False).returncode:
            missed.append(name)
    print(f"targets missed in: {', '.join(missed)}" if missed else "every target was reached")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
