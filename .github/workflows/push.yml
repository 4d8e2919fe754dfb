name: Push

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: push-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    uses: ./.github/workflows/jobs.yml
    with:
      # With a machine for each job, there is time for whole suites instead of their smoke tests.
      jobs: >-
        ["test", "slow", "e2e", "interop", "compiled", "released", "docs", "scripts",
         "browser", "gateways", "envoy", "datacenters", "migrate", "k8s"]
