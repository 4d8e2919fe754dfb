# A tag such as v0.11.0 publishes the packages, the image and the chart under this repository's name, if every job passes.
# A manual run on a branch only builds the files.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tree:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: '["tree"]'
      runner: ${{ matrix.runner }}

  check:
    needs: tree
    if: github.ref_type == 'tag'
    uses: ./.github/workflows/all.yml

  build:
    needs: tree
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    container:
      # The image and the tests need namespaces and cgroups.
      image: debian:12
      options: --privileged --init
      volumes:
        - /tmp # the test hosts cannot put overlayfs on the container's own overlayfs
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
        with:
          name: tree-${{ runner.arch }}
          path: dist
      - name: Unpack the packages' tree
        run: tar --extract --file dist/tree.tar && rm dist/tree.tar
      - name: Build and test the packages
        run: .ci/run packages
      - name: Test the data plane of these packages
        run: .ci/run compiled
      - name: Build the image
        run: |
          make image
          mv dist/mesh-image.tar "dist/mesh_$(cat dist/tree/VERSION)_${{ matrix.architecture }}.image.tar"
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: release-${{ matrix.architecture }}
          path: dist/mesh_*
          if-no-files-found: error
          overwrite: true # if the job is run again
      - name: Collect the logs
        if: failure() || cancelled()
        run: .ci/logs
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: failure() || cancelled()
        with:
          name: logs-release-${{ runner.arch }}-${{ github.run_attempt }}
          path: dist/logs.tar.gz
          retention-days: 14

  publish:
    if: github.ref_type == 'tag'
    needs: [check, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write
      contents: write
      id-token: write # signs the attestations
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: release-*
          path: dist
          merge-multiple: true
      - name: Choose the names
        run: |
          {
            echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" # registries accept only lowercase names
            echo "VERSION=${GITHUB_REF_NAME#v}"
            echo "CHART_VERSION=$(sed -E 's/^v([0-9.]*[0-9])\.?([a-z])/\1-\2/; s/^v//' <<<"$GITHUB_REF_NAME")"
          } >>"$GITHUB_ENV"
      - name: Log in to the registry
        run: |
          login=(login --username "$GITHUB_ACTOR" --password-stdin ghcr.io)
          podman "${login[@]}" <<<"$GH_TOKEN"
          helm registry "${login[@]}" <<<"$GH_TOKEN"
          docker "${login[@]}" <<<"$GH_TOKEN" # actions/attest reads Docker's credentials
      - name: Push the image for both architectures
        id: image
        run: |
          podman manifest create release
          for archive in dist/*.image.tar; do
            mv "$archive" "$RUNNER_TEMP/"
            podman manifest add release "oci-archive:$RUNNER_TEMP/${archive#dist/}"
          done
          podman manifest push --all --digestfile "$RUNNER_TEMP/digest" release "docker://$IMAGE:$VERSION"
          echo "digest=$(cat "$RUNNER_TEMP/digest")" >>"$GITHUB_OUTPUT"
      - name: Push the chart, with that image as its default
        run: |
          sed -i "s|^  repository: localhost/mesh$|  repository: $IMAGE|; s|^  tag: dev$|  tag: \"$VERSION\"|" charts/mesh/values.yaml
          helm package charts/mesh --version "$CHART_VERSION" --app-version "$VERSION" --destination dist
          helm push "dist/mesh-$CHART_VERSION.tgz" "oci://$IMAGE/charts"
      - name: List the checksums
        working-directory: dist
        run: sha256sum mesh* >SHA256SUMS
      # Private repositories have attestations only on GitHub Enterprise Cloud.
      - name: Attest the image
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        continue-on-error: ${{ github.event.repository.private }}
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
          create-storage-record: false # only organizations have those
      - name: Attest the packages, the SBOMs and the chart
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        continue-on-error: ${{ github.event.repository.private }}
        with:
          subject-checksums: dist/SHA256SUMS
      - name: Publish the release
        run: |
          notes="See CHANGELOG.md. The image is \`$IMAGE:$VERSION\`, and the chart is \`oci://$IMAGE/charts/mesh\`."
          [[ $VERSION =~ [a-z] ]] && prerelease=true || prerelease=false
          gh release create "$GITHUB_REF_NAME" --verify-tag --prerelease="$prerelease" --title "Mesh $VERSION" --notes "$notes" dist/*
