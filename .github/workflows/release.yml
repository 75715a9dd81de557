# Pushing a tag such as v1.2.3 builds and tests every target, then publishes the archives with checksums, bills of
# materials and signed provenance. Only Linux x64 is required; another target is published if it passes.
# A manual run on a branch builds and tests but does not publish.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  DENO: deno@2.9.6

jobs:
  check:
    uses: ./.github/workflows/ci.yml
    with:
      release: true

  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: linux-x64, runner: ubuntu-24.04, runtime: deno }
          - { target: linux-arm64, runner: ubuntu-24.04-arm, runtime: deno }
          - { target: linux-x64-musl, runner: ubuntu-24.04, runtime: bun }
          - { target: linux-arm64-musl, runner: ubuntu-24.04-arm, runtime: bun }
          - { target: macos-x64, runner: macos-15-intel, runtime: deno }
          - { target: macos-arm64, runner: macos-15, runtime: deno }
          - { target: windows-x64, runner: windows-2025, runtime: deno }
    runs-on: ${{ matrix.runner }}
    continue-on-error: ${{ matrix.target != 'linux-x64' }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 24
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false

      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: grep -qF "VERSION = \"${GITHUB_REF_NAME#v}\"" src/core/version.ts

      - name: Build
        run: npx -y "$DENO" task build --runtime ${{ matrix.runtime }} --target ${{ matrix.target }} --archive

      # The older runtime of scripts/denort.ts is only for tests.
      - name: Check that the executable embeds the pinned Deno
        if: matrix.runtime == 'deno'
        run: dist/marmot --version | grep -xF "deno ${DENO#deno@}"

      - name: Install test dependencies
        if: runner.os == 'Linux' && matrix.runtime == 'deno'
        run: sudo apt-get update -qq && sudo apt-get install -y -qq python3 sqlite3 strace

      # These tests show that the executable works on its platform. The check job runs all others.
      # Run as root to include the tests that switch users or mount file systems.
      - name: Test on Linux
        if: runner.os == 'Linux' && matrix.runtime == 'deno'
        run: >-
          sudo env "PATH=$PATH" MARMOT_REQUIRE_ALL=1
          npx -y "$DENO" task test --program dist/marmot cli_process cluster/executable smoke runtime_conformance

      - name: Test on macOS
        if: runner.os == 'macOS'
        run: npx -y "$DENO" task test --program dist/marmot cli_process cluster/executable

      - name: Test on Alpine
        if: endsWith(matrix.target, '-musl')
        run: |
          cat > try.sh <<'EOF'
          set -e
          apk add --no-cache libstdc++ > /dev/null
          marmot --version
          cd /tmp
          marmot --db-path my.db --create > log 2>&1 &
          for attempt in $(seq 100); do grep -q connected log && break; sleep 0.1; done
          cat log
          grep -q connected log
          kill "$!"
          wait "$!"
          marmot --db-path my.db --cleanup
          EOF
          docker run --rm -v "$PWD/dist/marmot-bun-${{ matrix.target }}:/usr/local/bin/marmot:ro" \
            -v "$PWD/try.sh:/try.sh:ro" alpine:3 sh /try.sh

      # Deno does not run on Alpine, so Bun runs the test. The build has already installed its dependencies.
      - name: Test a cluster on Alpine
        if: endsWith(matrix.target, '-musl')
        run: >-
          docker run --rm --init -v "$PWD:/marmot" -w /marmot -e MARMOT_REQUIRE_ALL=1
          -e MARMOT_PROGRAM=/marmot/dist/marmot-bun-${{ matrix.target }} oven/bun:1.4.5-alpine
          sh -c 'apk add --no-cache python3 && bun test --timeout=600000 ./tests/cluster/executable.test.ts'

      - uses: actions/setup-python@v5
        if: runner.os == 'Windows'
        with:
          python-version: "3.13"

      - name: Test on Windows
        if: runner.os == 'Windows'
        run: |
          dist/marmot.exe --version
          npx -y "$DENO" task test --program dist/marmot.exe cli_process cluster/executable

      - name: Run the tour of everyday tasks
        if: matrix.runtime == 'deno'
        run: npx -y "$DENO" task test:tour dist/marmot${{ runner.os == 'Windows' && '.exe' || '' }}

      - name: Run the tour on Alpine
        if: endsWith(matrix.target, '-musl')
        run: >-
          docker run --rm --init -v "$PWD:/marmot" -w /marmot oven/bun:1.4.5-alpine
          bun scripts/tour.ts dist/marmot-bun-${{ matrix.target }}

      - name: Add the target to the manifest's file name
        run: mv dist/manifest.json "dist/manifest-${{ matrix.target }}.json"

      - uses: actions/upload-artifact@v4
        with:
          name: release-${{ matrix.target }}
          if-no-files-found: error
          path: |
            dist/marmot-*.tar.gz
            dist/marmot-*.tar.xz
            dist/marmot-*.zip
            dist/marmot-[0-9]*.cdx.json
            dist/manifest-*.json

  publish:
    needs: [check, build]
    # A target that fails or times out uploads nothing, and does not hold back the others.
    if: ${{ !cancelled() && github.ref_type == 'tag' && needs.check.result == 'success' }}
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: release-*
          path: dist
          merge-multiple: true

      - name: Require Linux x64
        run: test -f dist/manifest-linux-x64.json

      - name: Merge manifests and compute checksums
        working-directory: dist
        run: |
          jq -s '{ marmot: .[0].marmot, builds: map(.builds) | add }' manifest-*.json > manifest.json
          rm manifest-*.json
          sha256sum -- * > SHA256SUMS
          cat SHA256SUMS

      - uses: actions/attest-build-provenance@v2
        with:
          subject-checksums: dist/SHA256SUMS

      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "$GITHUB_REF_NAME" --generate-notes dist/*
