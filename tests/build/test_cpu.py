from pathlib import Path

from relaxc.build import compiler
from relaxc.build.compiler import Cpu


def test_a_cpu_is_parsed_from_its_text() -> None:
    here = Cpu("x86_64", frozenset({"fma", "avx2"}))
    assert str(here) == "x86_64 avx2 fma"
    assert compiler.parse_cpu(str(here)) == here


def test_macros_are_translated_to_flags_of_cpuinfo() -> None:
    macros = frozenset({"__AVX2__", "__BMI__", "__LZCNT__", "__AVX512F__", "__AVX512VNNI__", "__SSE3__"})
    assert compiler.cpu_from_macros(macros, "x86_64").flags == {"avx2", "bmi1", "abm", "avx512f", "avx512_vnni", "pni"}


def test_unknown_avx_macros_are_kept_and_other_unknown_macros_are_not() -> None:
    macros = frozenset({"__AVX99__", "__PKU__", "__STDC__", "__znver3__"})
    assert compiler.cpu_from_macros(macros, "x86_64").flags == {"avx99"}


def test_flags_are_those_that_all_cores_have(tmp_path: Path) -> None:
    path = tmp_path / "cpuinfo"
    path.write_text("processor\t: 0\nflags\t\t: fpu avx avx2\n\nprocessor\t: 1\nflags\t\t: fpu avx\n")
    assert compiler.cpuinfo_flags(path) == {"fpu", "avx"}


def test_flags_of_arm_processors(tmp_path: Path) -> None:
    path = tmp_path / "cpuinfo"
    path.write_text("processor\t: 0\nFeatures\t: fp asimd sve\n")
    assert compiler.cpuinfo_flags(path) == {"fp", "asimd", "sve"}


def test_no_flags_without_cpuinfo(tmp_path: Path) -> None:
    assert compiler.cpuinfo_flags(tmp_path / "absent") == frozenset()


def test_missing_instructions() -> None:
    small, large = Cpu("x86_64", frozenset({"avx"})), Cpu("x86_64", frozenset({"avx", "avx2", "fma"}))
    assert compiler.missing_instructions(large, small) == ("avx2", "fma")
    assert compiler.missing_instructions(small, large) == ()
    assert compiler.missing_instructions(Cpu("aarch64", frozenset()), large) == ("aarch64",)
