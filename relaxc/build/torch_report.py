"""Prints facts about the installed torch as JSON, for `relaxc doctor`: `python -m relaxc.build.torch_report`.

`relaxc doctor` runs this in a process of its own, since importing torch takes seconds and a broken torch may crash.
After printing the facts, the process loads the cached runtime. So any later failure is a failure of the runtime.
"""

import json
import sys

from relaxc.build.runtime_library import find_cached_runtime, import_torch, load_runtime
from relaxc.errors import BuildError


def torch_report() -> dict[str, str | bool | None]:
    """The facts by name. Raises BuildError RX0502 if torch is not installed or does not load."""
    torch = import_torch()
    distributed = torch.distributed
    usable = distributed.is_available()
    runtime = find_cached_runtime() if usable else None
    return {
        "version": torch.__version__,
        "gloo": usable and distributed.is_gloo_available(),
        "nccl": usable and distributed.is_nccl_available(),
        "gpu": torch.accelerator.is_available(),
        "runtime": str(runtime) if runtime else None,
    }


def main() -> None:
    report = torch_report()
    print(json.dumps(report), flush=True)
    if report["runtime"]:
        try:
            load_runtime()
        except BuildError as error:
            sys.exit(str(error.__cause__))


if __name__ == "__main__":
    main()
