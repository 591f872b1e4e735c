"""Neovim works with the lines of the guide, and the extension for VS Code can be built."""

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from folders import ROOT

from relaxc import __version__

EXTENSION = ROOT / "editors" / "vscode"

SESSION = """
local function wait(done) assert(vim.wait(300000, done, 10)) end
local function ask(method, character)
  local params = { textDocument = { uri = vim.uri_from_bufnr(0) }, position = { line = 0, character = character } }
  return vim.lsp.buf_request_sync(0, "textDocument/" .. method, params, 300000)[1].result
end
local seen = {}
vim.cmd.edit("my.relax")
wait(function() return #vim.diagnostic.get(0) > 0 end)
local first = vim.diagnostic.get(0)[1]
seen.marked = vim.api.nvim_get_current_line():sub(first.col + 1, first.end_col)
seen.completion = ask("completion", first.col)[1].label
wait(function() return #(vim.lsp.semantic_tokens.get_at_pos(0, 0, 1) or {}) > 0 end)
seen.token = vim.lsp.semantic_tokens.get_at_pos(0, 0, 1)[1].type
vim.cmd("1s/7bit/8bit/")
wait(function() return #vim.diagnostic.get(0) == 0 end)
seen.hover = ask("hover", 1).contents.value
vim.lsp.buf.format({ timeout_ms = 300000 })
seen.formatted = vim.api.nvim_buf_get_lines(0, 0, -1, false)
io.stdout:write(vim.json.encode(seen))
"""


def run(*command: str, cwd: Path, **environment: str) -> str:
    variables = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **environment}
    done = subprocess.run(command, cwd=cwd, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


@pytest.mark.skipif(not shutil.which("nvim"), reason="no nvim; conda-forge has it")
def test_neovim_works_with_the_three_lines_of_the_guide(tmp_path: Path) -> None:
    (lines,) = re.findall(r"```lua\n(.*?)```", (ROOT / "docs" / "how-to" / "editors.md").read_text(), re.DOTALL)
    assert len(lines.splitlines()) == 3
    (tmp_path / "init.lua").write_text(lines)
    (tmp_path / "session.lua").write_text(SESSION)
    (tmp_path / "my.relax").write_text('relax gradients for "\U0001f600"{compress=7bit}\nrelax  gradients\n')
    command = ("nvim", "--headless", "-n", "-i", "NONE", "-u", "init.lua", "-l", "session.lua")
    seen = json.loads(run(*command, cwd=tmp_path, XDG_STATE_HOME=str(tmp_path)))
    assert "**Staleness:** 0" in seen.pop("hover")
    formatted = ['relax gradients for "\U0001f600" { compress = 8bit }', "relax gradients"]
    assert seen == {"marked": "7bit", "completion": "1bit", "token": "keyword", "formatted": formatted}


def test_the_manifest_of_the_extension_fits_its_files() -> None:
    manifest = json.loads((EXTENSION / "package.json").read_text())
    (language,), (grammar,) = manifest["contributes"]["languages"], manifest["contributes"]["grammars"]
    assert manifest["version"] == __version__
    assert (EXTENSION / manifest["main"]).is_file() and (EXTENSION / language["configuration"]).is_file()
    assert json.loads((EXTENSION / grammar["path"]).read_text())["scopeName"] == grammar["scopeName"]


def reaches_npm_registry() -> bool:
    """Ask for one package, without the retries that make `npm install` wait for minutes."""
    command = ("npm", "view", "vscode-languageclient", "version", "--fetch-retries=0", "--fetch-timeout=20000")
    with TemporaryDirectory() as cache:  # npm would answer from an old cache
        return subprocess.run([*command, f"--cache={cache}"], capture_output=True, check=False).returncode == 0


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("npm"), reason="no npm")
def test_the_extension_highlights_and_can_be_packaged(tmp_path: Path) -> None:
    """It downloads the packages of the extension. The grammar runs in the TextMate engine of VS Code."""
    if not reaches_npm_registry():
        pytest.skip("no npm registry can be reached")
    folder = shutil.copytree(EXTENSION, tmp_path / "vscode", ignore=shutil.ignore_patterns("node_modules"))
    run("npm", "install", "--no-audit", "--no-fund", "--ignore-scripts", cwd=folder)
    run("npm", "test", cwd=folder)
    run("node", "--check", "extension.js", cwd=folder)
    run("npm", "run", "package", cwd=folder)
    zipfile.ZipFile(folder / "relaxc.vsix").extractall(tmp_path / "unpacked")
    installed = tmp_path / "unpacked" / "extension"
    assert (installed / "relax.tmLanguage.json").is_file() and (installed / "extension.js").is_file()
    run("node", "-e", "require.resolve('vscode-languageclient/node')", cwd=installed)
