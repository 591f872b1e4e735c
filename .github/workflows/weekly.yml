name: Weekly

on:
  schedule:
    - cron: "17 3 * * 0" # Sundays
  workflow_dispatch:

permissions:
  contents: read

jobs:
  shards:
    uses: ./.github/workflows/shards.yml
    with:
      every-case: true

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
        with:
          cache: fuzz
      - run: .ci/run --keep-going fuzz fuzz-gpu ARGS="--seconds 1200"

  without-pins: # finds what a new release of Python, torch or transformers has changed
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.x"
          check-latest: true
      - name: Make room for torch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Allow the user namespaces that emulated hosts need
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: pip install --editable '.[test]'
      - run: python -m pytest -n 2 --dist loadfile --all tests/integrations/torch_interface tests/integrations/fsdp
