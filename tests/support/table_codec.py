"""A codec with tables of levels: one for each block, and one for each element with stochastic rounding."""

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Codec, exchanges

SPEC = """
codec tables() {
  per block(96)
  send scale: table(0.25, 1, 4) = max(abs(x))
  send level: table(-1, -0.3, 0, 0.1, 1, rounding = stochastic) = x / scale
  receive = level * scale
}
relax gradients { compress = tables }
"""


def table_codec() -> Codec:
    program = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(SPEC), {})).program
    return next(e.codec for e in exchanges(program.bodies[0].statements) if e.codec)
