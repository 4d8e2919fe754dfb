name: Push

on:
  push:
    branches: [main] # another branch is checked through its pull request
  pull_request:

permissions:
  contents: read

concurrency:
  group: push-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  check:
    uses: ./.github/workflows/jobs.yml
    with:
      # With a machine for each job, there is time for whole suites instead of their smoke tests.
      jobs: >-
        ["test", "slow", "e2e", "interop", "workloads-smoke", "docs", "scripts",
         "browser", "gateways", "envoy", "datacenters", "migrate", "advice"]

  tree:
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: '["tree"]'

  check-tree:
    needs: tree
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: '["compiled", "k8s"]'
      uses-tree: true
