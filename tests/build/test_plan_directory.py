import shutil
from pathlib import Path

import msgspec
import pytest

import relaxc
from relaxc.build import compiler, plan_directory
from relaxc.build.plan_directory import LISTING, MANIFEST, read_plan, usable_library, write_plan
from relaxc.errors import BuildError
from relaxc.plan import manifest
from relaxc.plan.manifest import Manifest


def plan(**fields: object) -> Manifest:
    manifest = Manifest(
        relaxc=relaxc.__version__,
        spec="four_bits.relax",
        hash="0",
        cpu=str(compiler.cpu_from_system().architecture),
        cpu_dtypes=("f32",),
        seed=0,
        bodies=(),
        first_bucket_bytes=1,
        bucket_bytes=1,
        compressed_bucket_bytes=1,
        piece_bytes=1,
    )
    return msgspec.structs.replace(manifest, **fields)


def files(plan: Manifest) -> dict[str, bytes | Path]:
    return {MANIFEST: manifest.encode(plan), "kernels.cpp": b"int f() { return 7; }\n", "kernels.so": b"library"}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    target = tmp_path / "build" / "spec"
    write_plan(target, files(plan()))
    return target


def read_error(folder: Path) -> BuildError:
    with pytest.raises(BuildError) as caught:
        relaxc.load(folder)
    assert str(folder) in caught.value.message
    assert "relaxc compile" in (caught.value.help or "")
    return caught.value


def test_a_written_plan_is_read(folder: Path) -> None:
    assert read_plan(folder) == plan()
    assert sorted(p.name for p in folder.iterdir()) == ["kernels.cpp", "kernels.so", MANIFEST, LISTING]
    assert [p.name for p in folder.parent.iterdir()] == ["spec"]


def test_a_plan_can_be_moved(folder: Path, tmp_path: Path) -> None:
    moved = folder.rename(tmp_path / "elsewhere")
    assert read_plan(moved) == plan()


def test_a_file_is_copied(tmp_path: Path) -> None:
    (tmp_path / "lib.so").write_bytes(b"binary")
    write_plan(tmp_path / "p", {**files(plan()), "sub/lib.so": tmp_path / "lib.so"})
    assert (tmp_path / "p" / "sub" / "lib.so").read_bytes() == b"binary"
    assert read_plan(tmp_path / "p") == plan()


def test_an_older_plan_is_replaced_completely(folder: Path) -> None:
    write_plan(folder, {**files(plan(seed=4)), "left over": b""})
    write_plan(folder, files(plan(seed=5)))
    assert read_plan(folder).seed == 5
    assert not (folder / "left over").exists()
    assert [p.name for p in folder.parent.iterdir()] == ["spec"]


def test_other_files_in_the_folder_are_not_deleted(folder: Path) -> None:
    (folder / "notes.txt").write_text("mine")
    with pytest.raises(BuildError, match="holds notes"):
        write_plan(folder, files(plan(seed=5)))
    assert (folder / "notes.txt").read_text() == "mine"


def test_a_damaged_plan_is_replaced(folder: Path) -> None:
    (folder / LISTING).write_text("")
    write_plan(folder, files(plan()))
    assert read_plan(folder) == plan()


def test_other_folders_and_files_are_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "thesis.tex").write_text("x")
    (tmp_path / "file").write_text("y")
    for name in ("mine", "file"):
        with pytest.raises(BuildError) as caught:
            write_plan(tmp_path / name, files(plan()))
        assert caught.value.code == "RX0515"
    assert (tmp_path / "mine" / "thesis.tex").read_text() == "x"
    assert (tmp_path / "file").read_text() == "y"


def test_an_empty_folder_is_used(tmp_path: Path) -> None:
    (tmp_path / "p").mkdir()
    write_plan(tmp_path / "p", files(plan()))
    assert read_plan(tmp_path / "p") == plan()


def test_a_failed_write_keeps_the_older_plan(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(BuildError, match="can't be written"):
        write_plan(folder, {**files(plan(seed=5)), "kernels.so": tmp_path / "absent.so"})
    assert read_plan(folder).seed == 0
    assert [p.name for p in folder.parent.iterdir()] == ["spec"]


def test_a_parent_that_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(BuildError, match="can't be written") as caught:
        write_plan(tmp_path / "file" / "plan", files(plan()))
    assert caught.value.code == "RX0504"


def test_a_missing_folder(tmp_path: Path) -> None:
    assert read_error(tmp_path / "no").code == "RX0510"


def test_a_folder_that_is_not_a_plan(tmp_path: Path) -> None:
    assert read_error(tmp_path).code == "RX0511"


def test_a_spec_in_place_of_a_plan(tmp_path: Path) -> None:
    spec = tmp_path / "slow.relax"
    spec.write_text("relax gradients")
    error = read_error(spec)
    assert error.code == "RX0511" and f"`relaxc compile {spec} -o FOLDER`" in (error.help or "")


@pytest.mark.parametrize("name", [MANIFEST, "kernels.so", LISTING])
def test_a_truncated_file(folder: Path, name: str) -> None:
    raw = (folder / name).read_bytes()
    (folder / name).write_bytes(raw[: len(raw) // 2])
    error = read_error(folder)
    assert error.code == "RX0512"
    assert name in error.message


def test_a_missing_file(folder: Path) -> None:
    (folder / "kernels.so").unlink()
    assert read_error(folder).message.endswith("kernels.so is missing")


def test_a_plan_of_another_release_has_no_manifest_for_this_one(tmp_path: Path) -> None:
    for other in plan(relaxc="0.0.1"), plan(format=manifest.FORMAT + 1):
        write_plan(tmp_path / "p", files(other))
        assert read_plan(tmp_path / "p") is None


def test_a_manifest_that_no_release_has_written(tmp_path: Path) -> None:
    write_plan(tmp_path / "p", {MANIFEST: msgspec.json.encode({"format": 99, "everything": "else"})})
    with pytest.raises(BuildError, match=r"RX0513: .* can't read the manifest"):
        relaxc.load(tmp_path / "p")


def test_versions_of_one_series_read_each_others_plans() -> None:
    assert plan_directory.series("0.1.0") == plan_directory.series("0.1.9") != plan_directory.series("0.2.0")
    assert plan_directory.series("1.1.0") == plan_directory.series("1.2.0") != plan_directory.series("2.0.0")


# --- another processor


def test_the_plans_library_is_used_if_the_cpu_has_its_flags(folder: Path) -> None:
    assert usable_library(folder, plan(), ["f32"]) == folder / "kernels.so"


@pytest.mark.skipif(not shutil.which("g++"), reason="no g++ on this machine")
def test_the_library_is_rebuilt_if_the_cpu_lacks_flags(folder: Path, root: Path) -> None:
    library = usable_library(folder, plan(cpu=f"{compiler.cpu_from_system().architecture} avx99"), ["f32"])
    assert library.is_relative_to(root)


def test_an_error_if_the_library_must_be_rebuilt_without_a_compiler(
    folder: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert usable_library(folder, plan(), ["f32"]) == folder / "kernels.so"
    with pytest.raises(BuildError, match="avx99") as caught:
        usable_library(folder, plan(cpu=f"{compiler.cpu_from_system().architecture} avx99"), ["f32"])
    assert caught.value.code == "RX0514"
    assert caught.value.help != compiler.INSTALL


def test_an_error_names_the_dtypes_whose_kernels_need_a_compiler(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", "false")
    with pytest.raises(BuildError, match=r"RX0514: the plan four_bits.relax has no CPU kernels for bf16, and CXX is"):
        usable_library(folder, plan(), ["f32", "bf16"])
