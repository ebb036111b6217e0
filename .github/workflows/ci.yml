name: ci

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  # A manual run is a dry run of a release, also on a tag. It builds and tests everything, and publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # Pinned, because clippy's lints and the instruction counts change with the compiler.
  RUSTUP_TOOLCHAIN: "1.100.1"
  # The bindings of rdma-sys cannot be generated with libclang 16 or later.
  LIBCLANG_PATH: /usr/lib/llvm-14/lib

jobs:
  stages:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "names=$(.ci/run --list | jq --raw-input . | jq --slurp --compact-output .)" >>"$GITHUB_OUTPUT"

  stage:
    name: ${{ matrix.stage }}
    needs: stages
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.stages.outputs.names) }}
        # Each engine gets a job of its own, because all of them together would take too long.
        exclude:
          - stage: engines
        include:
          - stage: engines:vllm
          - stage: engines:mooncake
          - stage: engines:sglang
    steps:
      - uses: actions/checkout@v5
        with:
          # The stage last-release compiles the programs of the last release.
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.stage }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: sudo apt-get update && sudo apt-get install --yes libclang-14-dev
      - if: matrix.stage == 'lint'
        uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny@0.19.0
      # These run their engines in a network namespace.
      - if: contains(fromJSON('["engines:vllm", "engines:mooncake", "engines:sglang", "emulated", "streams", "llama", "wrong", "manual", "gray-paths", "fleets", "lmcache", "nixl-push", "wide"]'), matrix.stage)
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run ${{ matrix.stage }}
      - if: ${{ !cancelled() && contains(fromJSON('["engines:sglang", "emulated"]'), matrix.stage) }}
        run: SEAM_ENGINE_RELEASE=older .ci/run ${{ matrix.stage }}

  release-packages:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    needs: stage
    strategy:
      fail-fast: false
      matrix:
        include:
          - {arch: x86_64, runner: ubuntu-24.04}
          - {arch: aarch64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: The tag names the version in Cargo.toml
        if: github.ref_type == 'tag'
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid seam-orchestrator | sed 's/.*[#@]//')"
      - run: sudo apt-get update && sudo apt-get install --yes dpkg-dev python3-venv libibverbs-dev librdmacm-dev libclang-14-dev ibverbs-providers
      - run: testbed/packages/portable
      - name: Pack the programs, and test them through the launcher
        env:
          SEAM_BIN: target/portable
        run: for script in deb image wheel tarball trainers; do "testbed/packages/$script"; done
      - name: The wheel installs and runs with glibc 2.28
        run: >-
          docker run --rm --network none --volume "$PWD/target/packages:/packages:ro"
          quay.io/pypa/manylinux_2_28_${{ matrix.arch }}
          sh -ec 'python3.12 -m venv /venv; /venv/bin/pip install --no-index /packages/*.whl;
          /venv/bin/python -m seam_orchestrator.launch_router --check; /venv/bin/seamctl demo --requests 20'
      - name: The image runs
        run: docker run --rm --network none --tmpfs /tmp:mode=1777 seam:latest seamctl demo --requests 20
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.arch }}
          path: target/packages/
          if-no-files-found: error

  image-and-chart:
    needs: release-packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
      - uses: azure/setup-helm@v5
      - name: Load the images, and pack the chart
        run: |
          VERSION=$(sed -n '0,/^version = /s/^version = "\(.*\)"/\1/p' Cargo.toml)
          IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}
          printf 'VERSION=%s\nIMAGE=%s\n' "$VERSION" "$IMAGE" >>"$GITHUB_ENV"
          for arch in x86_64 aarch64; do
            docker load --input "seam-image-$VERSION-$arch.tar.gz"
            docker tag "seam:$VERSION" "$IMAGE:$VERSION-$arch"
          done
          sed -i "s|^  repository: seam$|  repository: $IMAGE|" configs/helm/seam/values.yaml
          grep -qxF "  repository: $IMAGE" configs/helm/seam/values.yaml
          helm package configs/helm/seam
          test -f "seam-$VERSION.tgz"
      - name: Publish the image and the chart
        if: github.event_name == 'push'
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for arch in x86_64 aarch64; do
            docker push "$IMAGE:$VERSION-$arch"
          done
          docker buildx imagetools create --tag "$IMAGE:$VERSION" "$IMAGE:$VERSION"-{x86_64,aarch64}
          helm push "seam-$VERSION.tgz" "oci://$IMAGE/charts"

  github-release:
    if: github.event_name == 'push'
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
      - run: sha256sum seam* >SHA256SUMS
      - env:
          GH_TOKEN: ${{ github.token }}
        run: >-
          gh release create "$GITHUB_REF_NAME" seam* SHA256SUMS --repo "$GITHUB_REPOSITORY" --verify-tag
          --notes "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/changelog.md"

  pypi:
    # PyPI must know this workflow and environment as a trusted publisher.
    if: github.event_name == 'push' && vars.PUBLISH_TO_PYPI == 'true'
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
