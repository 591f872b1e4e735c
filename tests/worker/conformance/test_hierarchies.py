"""The topology `hierarchy` on real workers gives the same bits as the interpreter, for several numbers of hosts."""

from __future__ import annotations

import pytest
from cases import pairs
from pool import Pool, WorkerError

from tests.worker.conformance import test_programs as programs

INNERS = [(1, 1), (2, 1), (2, 2), (4, 1), (4, 2), (4, 4), (6, 2), (6, 3)]
"""(workers, local size)"""
MIXES = {
    "ring": "relax weights { topology = hierarchy(ring%s) }",
    "pairs": "algorithm d { step  weight = mix(weight, hierarchy(random_pairs%s)) * (1 - own(hierarchy(ring%s)) / 1e3) }\n"
    "relax with d",
    "choco": "relax with choco { compress = 4bit, topology = hierarchy(lazy(ring)%s), gamma = 0.3 }",
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "workers", "inner"), pairs(MIXES, INNERS[::-1]))
def test_mixes(pool: Pool, name: str, workers: int, inner: int) -> None:
    spec = MIXES[name].replace("%s", f", inner = {inner}")
    answers = pool.run(programs.train, workers, spec, programs.MOMENTUM)
    wanted, interpreter = programs.interpreted(spec, workers, programs.MOMENTUM)
    for rank, (seen, state, (sent, predicted, _)) in enumerate(answers):
        assert sent == predicted, "bytes on the wire are not the plan's"
        for iteration in range(programs.ITERATIONS):
            for p in programs.PARAMETERS:
                where = f"rank {rank}, {p.name} after iteration {iteration}"
                programs.same(seen[iteration][p.name], wanted[iteration][rank][p.index], True, p, where)
        programs.same_states(state, interpreter, rank, True)


@pytest.mark.slow
def test_a_local_size_of_a_mix_that_does_not_fit_is_refused(pool: Pool) -> None:
    with pytest.raises(WorkerError, match=r"RX0608.*4 workers don't fill hosts with 3 workers each"):
        pool.run(programs.train, 4, MIXES["ring"].replace("%s", ", inner = 3"), 0.0)
