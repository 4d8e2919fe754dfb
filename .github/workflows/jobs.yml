# Runs jobs of .ci/run in parallel. The other workflows choose them.
name: Jobs

on:
  workflow_call:
    inputs:
      jobs:
        description: The names of the jobs, as a JSON array
        type: string
        required: true
      pytest-options:
        description: Options for every run of pytest
        type: string
        default: ""
      seed:
        description: The seed of the tests, as a number or "random"
        type: string
        default: ""
      size:
        description: The size of seeded searches, "small" or "full"
        type: string
        default: small
      uses-tree:
        description: Whether the jobs get the packages' tree, which an earlier call with the job "tree" has built
        type: boolean
        default: false
      runner:
        description: The label of the machines
        type: string
        default: ubuntu-24.04

permissions:
  contents: read

jobs:
  run:
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(inputs.jobs) }}
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 300
    container:
      # The tests install Debian's packages, and create network namespaces and cgroups.
      image: debian:12
      options: --privileged --init
      volumes:
        - /tmp # containerd cannot put overlayfs on the container's own overlayfs
        - /lib/modules:/lib/modules:ro # the Kubernetes node loads br_netfilter
    steps:
      - name: Install the prerequisites
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git make procps xz-utils
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - name: Install Python and GCC
        run: |
          micromamba create --yes --quiet --prefix /opt/languages --channel conda-forge --override-channels python=3.15 pip gcc=16
          echo /opt/languages/bin >>"$GITHUB_PATH"
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        if: inputs.uses-tree
        with:
          name: tree-${{ runner.arch }}
          path: dist
      - name: Unpack the packages' tree
        if: inputs.uses-tree
        run: tar --extract --file dist/tree.tar && rm dist/tree.tar
      - run: .ci/run "$JOB"
        env:
          JOB: ${{ matrix.job }}
          # Some jobs start pytest many times. By default, it keeps the logs of only the last three runs.
          PYTEST_ADDOPTS: -o tmp_path_retention_count=100 ${{ inputs.pytest-options }}
          TEST_SEED: ${{ inputs.seed }}
          TEST_SIZE: ${{ inputs.size }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: matrix.job == 'tree'
        with:
          name: tree-${{ runner.arch }}
          path: dist/tree.tar
          if-no-files-found: error
          overwrite: true # if the job is run again
          retention-days: 7
      - name: Collect the logs
        if: failure() || cancelled()
        run: .ci/logs
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: failure() || cancelled()
        with:
          name: logs-${{ matrix.job }}-${{ runner.arch }}-${{ github.run_attempt }}
          path: dist/logs.tar.gz
          retention-days: 14
