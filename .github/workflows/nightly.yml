name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tree:
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: '["tree"]'

  check:
    needs: tree
    uses: ./.github/workflows/all.yml
    with:
      pytest-options: --reverse # finds tests that depend on their order
      seed: random
      size: full
