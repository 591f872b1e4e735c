"""The recipes in docs/how-to/checkpoints.md that the tests of the pages don't run."""

from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from code_blocks import BLOCK
from folders import ROOT

GUIDE = (ROOT / "docs/how-to/checkpoints.md").read_text()


def recipe_with(text: str) -> str:
    """Return the only code block that contains `text`."""
    (recipe,) = (block["text"] for block in BLOCK.finditer(GUIDE) if text in block["text"])
    return recipe


def without_a_tuple(relaxed: Any, folder: Path) -> None:
    """Load a state that torch.distributed.checkpoint has saved key by key."""
    exec(recipe_with("read_metadata"), {"torch": torch, "dcp": dcp, "relaxed": relaxed, "folder": folder})
