# Runs .ci/run in shards for each push and pull request, and with the soak suite every night. The release workflow calls
# it to run .ci/run --release.
name: ci
on:
  push:
    branches: ["**"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:
    inputs:
      release:
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.release && 300 || 90 }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The history has the previous release.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 24
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      # The runner has Docker, kind, kubectl and Helm.
      - name: Create a Kubernetes cluster
        if: inputs.release && matrix.shard == 1
        run: sudo env "PATH=$PATH" kind create cluster --wait 5m

      # Root installs packages, and runs the tests that switch users, mount file systems or create networks.
      - name: Check
        run: >-
          sudo env "PATH=$PATH" TEST_DOCKER_HOST=unix:///var/run/docker.sock TEST_KUBE_CONTEXT=kind-kind
          TEST_IMAGE_LOADER='kind load image-archive /dev/stdin'
          .ci/run --shard ${{ matrix.shard }}/${{ strategy.job-total }}
          ${{ inputs.release && '--release' || github.event_name == 'schedule' && '--soak' || '' }}

      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: test-results-${{ matrix.shard }}
          path: .test-results
          include-hidden-files: true
