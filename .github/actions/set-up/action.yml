name: Set up
description: Prepares a runner for .ci/run, and restores the builds of an earlier run.

inputs:
  cache:
    description: The name of the job's cache. Each job has its own, since it compiles other kernels.
    required: true

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - name: Make room for two builds of torch
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      shell: bash
    - name: Allow the user namespaces that emulated hosts need
      run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    # relaxc names each build after its inputs, so an older cache is safe. A new runtime starts an empty one, which
    # limits the size.
    - uses: actions/cache@v6
      with:
        path: ~/.cache/relaxc
        key: ${{ inputs.cache }}-${{ hashFiles('constraints.txt', 'runtime/**') }}-${{ hashFiles('codegen/**', 'specs/**', 'relaxc/build/**', 'relaxc/compiler/**', 'tests/gpu/mock/**') }}
        restore-keys: ${{ inputs.cache }}-${{ hashFiles('constraints.txt', 'runtime/**') }}-
