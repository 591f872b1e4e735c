"""Builds the runtime and the autotuner's candidates, all at the same time.

A run would build them in the background. On a few slow cores, a short run would end before its plan is ready.
"""

import sys
import time

import torch

from relaxc.autotune.builds import PlanBuild
from relaxc.build.runtime_library import build_runtime
from relaxc.predict.cost_model import CANDIDATES

POLL_INTERVAL = 0.2


def main() -> None:
    builds = {each.spec: PlanBuild(each.spec, torch.device("cuda", 0), dtypes=["f32"]) for each in CANDIDATES}
    build_runtime()
    for spec, build in builds.items():
        while not build.is_ready:
            if build.error:
                sys.exit(f"{spec} can't be built: {build.error}")
            time.sleep(POLL_INTERVAL)
    print(f"the runtime, {' and '.join(builds)} are ready")


if __name__ == "__main__":
    main()
