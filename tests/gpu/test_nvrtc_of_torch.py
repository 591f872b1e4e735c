"""The NVRTC that this build of torch brings can build the plans that a run switches to."""

import os
import sys
from pathlib import Path

from nvrtc_of_torch import check_compiling_without_torch


def test_it_compiles_in_a_process_without_torch(tmp_path: Path) -> None:
    check_compiling_without_torch(sys.executable, os.environ, tmp_path)
