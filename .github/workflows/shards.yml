name: Shards

on:
  workflow_call:
    inputs:
      every-case:
        description: Whether `make test-all` runs every case, and not its sample.
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      shards: ${{ steps.list.outputs.shards }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        run: echo "shards=$(make shards | jq --raw-input --null-input --compact-output '[inputs]')" >>"$GITHUB_OUTPUT"

  shard:
    name: ${{ matrix.shard }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.list.outputs.shards) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.every-case && 360 || 45 }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
        with:
          cache: ${{ matrix.shard }}
      - run: .ci/run ${{ matrix.shard }} ${{ inputs.every-case && 'SAMPLE=' || '' }}
