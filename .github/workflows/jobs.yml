# Runs jobs of .ci/run in parallel. push.yml and all.yml choose them.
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

permissions:
  contents: read

jobs:
  run:
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(inputs.jobs) }}
    runs-on: ubuntu-24.04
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
          apt-get install -y -qq --no-install-recommends ca-certificates git make procps python3-venv xz-utils
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: .ci/run "$JOB"
        env:
          JOB: ${{ matrix.job }}
          PYTEST_ADDOPTS: ${{ inputs.pytest-options }}
          TEST_SEED: ${{ inputs.seed }}
