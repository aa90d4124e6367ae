name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The tests install from this repository's Git URL.
          fetch-depth: 0
      - run: deploy/release --check "$GITHUB_REF_NAME"
      - run: .ci/hosted bash -c '.ci/advisories && .ci/packages'
      - uses: actions/upload-artifact@v6
        with:
          name: dist-main
          path: target/dist
          if-no-files-found: error

  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/hosted bash -c 'rustup component add llvm-tools && deploy/release --native && .ci/packages archive image'
      - uses: actions/upload-artifact@v6
        with:
          name: dist-arm
          path: target/dist
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install --profile minimal --component llvm-tools --no-self-update "$RUSTUP_TOOLCHAIN"
      - name: Install the GNU tools that the scripts need
        run: |
          brew install bash coreutils gnu-tar
          printf '%s/libexec/gnubin\n' "$(brew --prefix coreutils)" "$(brew --prefix gnu-tar)" >>"$GITHUB_PATH"
      - run: deploy/release --native && .ci/packages archive
      - uses: actions/upload-artifact@v6
        with:
          name: dist-macos
          path: target/dist
          if-no-files-found: error

  # The only job that can write. It runs no code of the project or its dependencies.
  draft:
    needs: [ci, build, arm, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: dist-*
      - run: |
          cat dist-*/SHA256SUMS >SHA256SUMS
          mv dist-*/tollgate* .
          sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' SHA256SUMS tollgate*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
