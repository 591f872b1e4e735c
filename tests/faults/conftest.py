"""Worker processes that all tests of this folder share."""

from __future__ import annotations

import pytest
from member_runs import Run
from worker_processes import WorkerProcesses


@pytest.fixture(scope="session")
def processes(tmp_path_factory):
    started = WorkerProcesses(tmp_path_factory.mktemp("workers"))
    yield started
    started.close()


@pytest.fixture
def run(processes, tmp_path):
    started = Run(processes, tmp_path)
    yield started
    processes.kill(started.workers + started.servers)
