"""The fuzzer: random specs, from their text to real workers. `make fuzz` runs it through tests/support/fuzz.py.

case.py        a spec with a model and a training loop
generator.py   makes the case of a seed, with draws.py, codecs.py, expressions.py and algorithms.py
mutations.py   damages specs, to test the diagnostics
training.py    trains a case on real workers
oracle.py      computes the expected weights with the interpreter
stages.py      checks a case, and gives a verdict
shrinking.py   makes a failing case small
"""
