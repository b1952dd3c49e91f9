name: Set up
description: Adds what the scripts expect and the Rust container image lacks.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - run: apt-get update && apt-get install -y --no-install-recommends iproute2 python3
      shell: bash
    - run: rustup component add clippy llvm-tools rustfmt
      shell: bash
    - run: rustup target add aarch64-unknown-linux-gnu
      shell: bash
    # The runner's user owns the checkout, but the scripts run as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
