"""The logger `relaxc`, through which a run says what it does."""

from __future__ import annotations

import logging

logger = logging.getLogger("relaxc")
