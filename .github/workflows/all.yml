# Runs every job of .ci/run, for nightly.yml and release.yml. They build the packages' tree first.
name: All jobs

on:
  workflow_call:
    inputs:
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

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      jobs: ${{ steps.list.outputs.jobs }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - id: list
        run: echo "jobs=$(.ci/run list | jq --raw-input --null-input --compact-output '[inputs]')" >>"$GITHUB_OUTPUT"
        env:
          TEST_SIZE: ${{ inputs.size }}

  check:
    needs: list
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: ${{ needs.list.outputs.jobs }}
      pytest-options: ${{ inputs.pytest-options }}
      seed: ${{ inputs.seed }}
      size: ${{ inputs.size }}
      uses-tree: true
