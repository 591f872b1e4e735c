"""Specs and edge files are read as editors and spreadsheets save them, or refused with the cause."""

import io
from pathlib import Path

import pytest

from relaxc.cli.main import status
from relaxc.compiler import pipeline

CHAIN = [[0, 1], [1, 2]]
WEIGHTED = [[0, 1, 0.5], [1, 2, 0.25]]
WITH_EDGES = 'topology=edges("links")'


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("space", ["\xa0", "\u202f", "\u3000"])
def test_any_space_is_a_space(space: str, capsys: pytest.CaptureFixture[str]) -> None:
    for clean in ("relax gradients { compress = 8bit }", "relax gradients"):
        assert status(["format", clean.replace(" ", space)]) == 0
        assert capsys.readouterr().out == f"{clean}\n"
    assert status(["check", "param d = 1  relax gradients { delay = d }", "--set", f"d{space}={space}1{space}+ 0"]) == 0


@pytest.mark.parametrize(("encoding", "line"), [("latin-1", 2), ("utf-16", 1)])
def test_a_spec_in_another_encoding_is_refused_and_not_rewritten(
    encoding: str, line: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    raw = "relax   gradients\n# Zürich\n".encode(encoding)
    Path("own.relax").write_bytes(raw)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(raw)))
    for spec in ("own.relax", "-"):
        assert status(["format", "--write", spec]) == 2
        assert f"line {line} is not UTF-8, so save the file as UTF-8" in capsys.readouterr().err
    assert Path("own.relax").read_bytes() == raw


@pytest.mark.parametrize(
    ("saved", "graph"),
    [
        (b"0,1\n1,2\n", CHAIN),
        (b"0, 1, 0.5\n1 , 2 , 0.25\n", WEIGHTED),
        (b"0;1;0.5\r\n1;2;0.25\r\n", WEIGHTED),
        (b"0;1;0,5\r\n1;2;0,25\r\n", WEIGHTED),
        (b"0\t1\t0,5\n1\t2\t0,25\n", WEIGHTED),
        (b'0,1,"0,5"\n1,2,"0,25"\n', WEIGHTED),
        (b'"0","1"\n"1", "2"\n', CHAIN),
        (b'"0 1"\n"1 2"\n', CHAIN),
        (b"0\xc2\xa01\n1\xc2\xa02\n", CHAIN),
        (b"\xef\xbb\xbf0,1\r1,2", CHAIN),
        (b",0,1,\n,,,\n,1,2,\n,,,\n", CHAIN),
        (b"Our links,,\n,,\nsource,target,weight\n0,1,0.5\n1,2,0.25\n", WEIGHTED),
        (b"sep=;\nColumn1;Column2\n0;1\n1;2\n", CHAIN),
        (b"Netz in Z\xfcrich\n0 1 # Gen\xe8ve; 3,5 ms\n1 2\n", CHAIN),
    ],
)
@pytest.mark.parametrize("kind", ["edges", "arrows"])
def test_an_edge_file_gives_its_graph(kind: str, saved: bytes, graph: list[list[float]]) -> None:
    Path("links").write_bytes(saved)
    (use,) = pipeline.to_spec(pipeline.read_spec(f'relax weights {{ topology = {kind}("links") }}'), {}).uses
    (topology,) = (each.value for each in use.arguments if getattr(each.value, "name", "") == kind)
    assert [list(edge) for edge in topology.arguments] == graph


@pytest.mark.parametrize(
    ("saved", "line", "cause"),
    [
        (b"O 1\n1 2\n", 1, "a rank is an integer from 0, not O"),
        (b"0,l\n1,2\n", 1, "a rank is an integer from 0, not l"),
        (b"0-1\n1 2\n", 1, "not 1 words: ['0-1']"),
        (b"Ring of 4\n0 1\n", 1, "a title with a number must start with #"),
        (b"0 1\nsource target\n1 2\n", 2, "a rank is an integer from 0, not source"),
        (b"source,target\n", 1, "the file has no edge"),
        (b"0,1,0,5\n", 1, "not 4 words: ['0', '1', '0', '5']"),
        (b"5;1,001\n", 1, "a rank is an integer from 0, not 1,001"),
        (b"5 1,001\n", 1, "a rank is an integer from 0, not 1,001"),
        (b'5,"1,001"\n', 1, "a rank is an integer from 0, not 1,001"),
        (b"0,1,0.5\n1,2,\n", 2, "this edge has no weight"),
        (b"0 1\xfc\n", 1, "the file must be UTF-8 text"),
        ("0 1\n1 2\n".encode("utf-16"), 1, "the file must be UTF-8 text"),
    ],
)
def test_a_doubtful_line_is_refused(saved: bytes, line: int, cause: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("links").write_bytes(saved)
    assert status(["check", WITH_EDGES]) == 1
    error = capsys.readouterr().err
    assert f"line {line} of 'links'" in error and cause in error
