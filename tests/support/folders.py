"""The root of the repository, and the folders of the training scripts that tests start."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

_SCRIPTS = ROOT / "tests" / "support" / "scripts"
DDP_SCRIPTS = _SCRIPTS / "ddp"
FSDP_SCRIPTS = _SCRIPTS / "fsdp"
DEEPSPEED_SCRIPTS = _SCRIPTS / "deepspeed"
EXPLICIT_SCRIPTS = _SCRIPTS / "explicit"
FAULTS_SCRIPTS = _SCRIPTS / "faults"
