"""SGD has no second moment, so the rule is the rule of late_updates. tests/specs/test_late_specs.py tries Adam."""

from __future__ import annotations

from references.late_updates import DECAY, rule

__all__ = ["DECAY", "rule"]
